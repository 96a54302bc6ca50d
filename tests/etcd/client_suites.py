"""The own tests of etcd's clients. Those in Python are fetched when they are run, each with an environment."""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

PATIENCE_SECONDS = 900
NODE_PASSWORD_TESTS = "roles and auth|#114"
"""The tests that need etcd's users and passwords, which Copycat lacks. If one fails, etcd refuses all later tests."""


def python_suite(package: str, needs: Sequence[str], directory: Path) -> Path:
    """The tests of a package on PyPI, such as `aetcd==1.0.0`, with Python for them in `environment`."""
    _run(directory, sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", ":all:", package)
    (archive,) = directory.glob("*.tar.gz")
    with tarfile.open(archive) as packed:
        packed.extractall(directory, filter="data")
    _run(directory, sys.executable, "-m", "venv", "environment")
    _run(directory, "environment/bin/python", "-m", "pip", "install", "-q", "pytest", *needs)
    return archive.with_name(archive.name.removesuffix(".tar.gz"))


def failed_in_python(suite: Path, address: str, leave_out: str) -> set[str]:
    """The names of the tests that fail. leave_out: parts of names of tests that are not run."""
    environment = {
        **os.environ,
        "TEST_ETCD_HTTP_URL": f"http://{address}",
        "PYTHON_ETCD_HTTP_URL": f"http://{address}",
        "PYTHONPATH": str(suite),
    }
    command = ["environment/bin/python", "-m", "pytest", "-q", "-rfE", "-p", "no:cacheprovider", "-o", "addopts="]
    chosen = ["-k", f"not ({leave_out})", f"{suite.name}/tests"]
    told = _run(suite.parent, *command, *chosen, environment=environment, may_fail=True)
    assert " passed" in told, told[-3000:]
    return set(re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", told, re.MULTILINE))


class NodeSuite:
    """The tests of Node's etcd3, which are in its repository only. clone: of that; directory: for a copy.

    Clients get the certificate of the server, too, because Copycat asks for one. tls: a key, that certificate and its
    CA; files: the same apart, as etcd takes them.
    """

    def __init__(self, clone: Path, directory: Path) -> None:
        self._directory = Path(shutil.copytree(clone, directory / "node", symlinks=True))
        helpers = self._directory / "src" / "test" / "util.ts"
        text = helpers.read_text(encoding="utf-8")
        for before, after in (
            (
                "credentials: { rootCertificate }",
                "credentials: { rootCertificate, privateKey: tlsKey, certChain: tlsCert }, "
                # Node.js 26 does not accept an IP address as the name of a TLS server.
                "grpcOptions: { 'grpc.ssl_target_name_override': 'etcd0.localhost' }",
            ),
            ("({ ca: rootCertificate })", "({ ca: rootCertificate, cert: tlsCert, key: tlsKey })"),
        ):
            assert before in text
            text = text.replace(before, after)
        helpers.write_text(text, encoding="utf-8")
        # The version of mocha in the suite's lock file does not start on Node.js 26.
        _run(self._directory, "npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--save-dev", "mocha@12")
        _run(self._directory, "npx", "tsc")
        certificates = self._directory / "src" / "test" / "certs"
        key, own, ca = (
            certificates / each for each in ("private/etcd0.localhost.key", "certs/etcd0.localhost.crt", "certs/ca.crt")
        )
        self.files = {"cert-file": str(own), "key-file": str(key)}
        self.tls = directory / "tls.pem"
        self.tls.write_bytes(b"".join(each.read_bytes() for each in (key, own, ca)))

    def failed(self, address: str) -> set[str]:
        """Run the tests that need no password, and return the full names of those that fail."""
        environment = {**os.environ, "ETCD_ADDR": address, "ETCD_VERSION": "3.4.23"}
        command = ("npx", "mocha", "--reporter", "json", "--grep", NODE_PASSWORD_TESTS, "--invert")
        told = _run(self._directory, *command, environment=environment, may_fail=True)
        result = json.loads(told[told.index("{") :])
        assert result["stats"]["passes"] > 100, told[-3000:]
        return {each["fullTitle"] for each in result["failures"]}


def _run(directory: Path, *command: str, environment: dict[str, str] | None = None, may_fail: bool = False) -> str:
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=PATIENCE_SECONDS
    )
    assert may_fail or done.returncode == 0, done.stderr[-3000:]
    return done.stdout
