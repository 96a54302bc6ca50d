"""Runs a program that embeds Copycat in a process of its own."""

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

from tests.support import forked

HEAD = """
import asyncio, atexit, os, shutil, sys, threading

def after_main(work):
    threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()
"""


def run(program: str, directory: Path, *, is_fresh: bool = False) -> list[str]:
    """Run a program that must end quietly, and return its lines. In a fresh one, Copycat is not imported yet."""
    command = [sys.executable, "-c", HEAD + dedent(program)]
    start = subprocess.run if is_fresh else forked.run
    done = start(command, cwd=directory, capture_output=True, text=True, timeout=100)
    assert not done.stderr, done.stderr
    assert done.returncode == 0
    return done.stdout.splitlines()
