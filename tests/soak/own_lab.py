"""Gives a test a lab of its own, and removes the lab however the test exits."""

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from api import ERRORS, INTERRUPTED
from lab import Lab


def run_in_own_lab(name: str, test: Callable[[Lab], list[str]], success: str) -> int:
    """`test` brings the lab up and returns the problems that it found. The result is the exit status."""
    sys.stdout.reconfigure(line_buffering=True)
    for stop in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, lambda *_: INTERRUPTED.set())
    lab = Lab(Path(tempfile.mkdtemp(prefix=f"caravel-{name}.", dir=os.environ.get("TMPDIR", "/var/tmp"))), Path(os.environ["CARAVEL"]))
    print(f"the lab and the test's files are in {lab.work}")
    problems = ["the test itself crashed"]
    try:
        problems = test(lab) + lab.panics()
    except ERRORS as error:
        problems = [str(error)]
    finally:
        if problems and (lab.dir / "logs").exists():
            shutil.copytree(lab.dir / "logs", lab.work / "logs")
        if os.environ.get("KEEP"):
            print(f"to remove the lab: {lab.program} lab down --dir {lab.dir}")
        else:
            lab.command("down")
            lab.program.unlink() if problems else shutil.rmtree(lab.work)
    for problem in problems:
        print("FAIL", problem)
    print(f"{name}: failed; logs and samples are in {lab.work}" if problems else f"{name}: {success}")
    return 1 if problems else 0
