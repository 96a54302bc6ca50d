"""A browser for tests: headless Chromium, steered through ChromeDriver over its plain HTTP protocol.

Source: W3C WebDriver; ChromeDriver's `goog/cdp/execute` for what that lacks.
"""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

from copycat.testing.processes import free_ports

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
MISSING = [name for name, found in (("chromium", CHROMIUM), ("chromedriver", DRIVER)) if found is None]

FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",  # offline
)

TAB, ENTER, ESCAPE, DOWN = "\ue004", "\ue007", "\ue00c", "\ue015"
ELEMENT = "element-6066-11e4-a52e-4f735466cecf"


class Browser:
    """Open it with `with`. Everything that a page asks for, and all that it writes to its console, is remembered."""

    def __enter__(self) -> Self:
        self._directory = tempfile.mkdtemp(prefix="copycat-browser-")
        (port,) = free_ports(1)
        self._url = f"http://127.0.0.1:{port}"
        self._driver = subprocess.Popen(
            [str(DRIVER), f"--port={port}"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        assert self._driver.stdout is not None
        while "started successfully" not in (line := self._driver.stdout.readline()):
            assert line, "chromedriver ended at its start"
        # The sandbox does not start as root, or on GitHub's Ubuntu runners, which restrict user namespaces.
        has_sandbox = os.geteuid() != 0 and "GITHUB_ACTIONS" not in os.environ
        flags = [*FLAGS, f"--user-data-dir={self._directory}", *([] if has_sandbox else ["--no-sandbox"])]
        wanted = {
            "browserName": "chrome",
            "goog:chromeOptions": {"binary": CHROMIUM, "args": flags},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
        }
        answer = self._ask("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
        self._url += f"/session/{answer['sessionId']}"
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._ask("DELETE", "")
        finally:
            self._driver.terminate()
            self._driver.communicate(timeout=150)
            shutil.rmtree(self._directory, ignore_errors=True)

    def _ask(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._url + path, data, {"content-type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=150) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(json.load(error)["value"]["message"].partition("\n")[0]) from None

    def devtools(self, command: str, **parameters: Any) -> Any:
        """A command of the DevTools protocol."""
        return self._ask("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def look(self, *, width: int, height: int = 900, theme: str = "light") -> None:
        """Be a window of this width, or a phone; and have the light or the dark theme."""
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600
        )
        self.devtools("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}])

    def open(self, url: str) -> None:
        """Go there, and wait until the page is loaded."""
        self._ask("POST", "/url", {"url": url})

    def run(self, script: str, *arguments: Any) -> Any:
        """The result of a function's body."""
        return self._ask("POST", "/execute/sync", {"script": script, "args": arguments})

    def wait_for(self, expression: str, *arguments: Any) -> Any:
        """The value of the expression as soon as it is true. The page itself waits."""
        script = f"""
            const done = arguments[arguments.length - 1], given = arguments;
            const found = () => {{ try {{ return look.apply(null, given); }} catch {{ return null; }} }};
            function look() {{ return {expression}; }}
            function again() {{ const value = found(); if (value) done(value); else setTimeout(again, 20); }}
            again();
        """
        return self._ask("POST", "/execute/async", {"script": script, "args": arguments})

    def press(self, keys: str) -> None:
        """Press keys, one after another, wherever the keyboard is."""
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self._ask("POST", "/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    @property
    def text(self) -> str:
        """All that can be read."""
        return str(self.run("return document.body.innerText"))

    def console_messages(self) -> Sequence[str]:
        """What was written to the page's console since this was last asked."""
        return [entry["message"] for entry in self._ask("POST", "/se/log", {"type": "browser"})]

    def requests(self) -> Sequence[str]:
        """What the page has asked for since this was last asked, by address."""
        events = [
            json.loads(entry["message"])["message"] for entry in self._ask("POST", "/se/log", {"type": "performance"})
        ]
        return [each["params"]["request"]["url"] for each in events if each["method"] == "Network.requestWillBeSent"]

    def picture(self, *, whole: bool = False) -> bytes:
        """What is seen, or the whole page, as a PNG file."""
        taken = self.devtools("Page.captureScreenshot", format="png", captureBeyondViewport=whole)
        return base64.b64decode(taken["data"])
