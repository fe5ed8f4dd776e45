"""Reads the machine's process list, which all hosts of a lab share, and which Caravel has no part in."""

import os
import re
from contextlib import suppress


def processes(cgroup: str, name: str = "") -> dict[int, str]:
    """The live processes below `cgroup`, each with its next cgroup and its PID namespace; with `name`, only those of that program."""
    below = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            program, _, state = read(f"/proc/{pid}/stat").partition("(")[2].rpartition(") ")
            if name in ("", program) and not state.startswith("Z"):
                if child := re.search(rf"/{cgroup}/([^/\n]+)", read(f"/proc/{pid}/cgroup")):
                    below[int(pid)] = child[1] + " " + os.readlink(f"/proc/{pid}/ns/pid")
    return below


def read(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return file.read(8192).decode(errors="replace")
