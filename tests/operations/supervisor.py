"""A service manager for tests, which restarts every enabled process that exits."""

import shlex
import subprocess
import sys
import threading

from tools.release.released import HERE


class Supervisor:
    """Runs Python programs in `folder`. The output of each service is appended to a file with its name."""

    def __init__(self, folder):
        self.folder = folder
        self._processes = {}
        self._lock = threading.Lock()
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._restart_exited)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_closing.set()
        self._thread.join()
        self.power_off(*self._processes)

    def _restart_exited(self):
        while not self._is_closing.wait(0.5):
            with self._lock:
                for name, process in self._processes.items():
                    if process.poll() is not None:
                        self._spawn(name, process.args)

    def _spawn(self, name, arguments):
        with (self.folder / f"{name}.out").open("a") as log:
            self._processes[name] = subprocess.Popen(
                arguments, cwd=self.folder, env=HERE.environment(), stdout=log, stderr=log
            )

    def enable(self, name, *arguments):
        with self._lock:
            assert name not in self._processes
            self._spawn(name, [sys.executable, "-u", *arguments])

    def disable(self, *names, end=subprocess.Popen.terminate):
        with self._lock:
            processes = [self._processes.pop(name) for name in names]
        for process in processes:
            end(process)
        for process in processes:
            process.wait(60)

    def power_off(self, *names):
        self.disable(*names, end=subprocess.Popen.kill)

    def crash(self, *names):
        """Kill these processes, which are then restarted."""
        with self._lock:
            for name in names:
                self._processes[name].kill()
                self._processes[name].wait()

    def log(self, name):
        return (self.folder / f"{name}.out").read_text()

    def type(self, command, status=0):
        """Run an operator's command, and return its output."""
        words = [sys.executable, "-m", *shlex.split(command)]
        done = subprocess.run(
            words, cwd=self.folder, env=HERE.environment(), capture_output=True, text=True, check=False
        )
        assert status in (None, done.returncode), done.stdout + done.stderr
        return done.stdout + done.stderr
