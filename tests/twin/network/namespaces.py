"""Network namespaces that this thread enters for a moment. Sockets and child processes stay in the one where they were created."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
CURRENT = Path("/proc/thread-self/ns/net")


def check(status: int) -> None:
    if status:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class Namespace:
    def __init__(self, path: Path) -> None:
        self.file = path.open("rb")
        self.path = f"/proc/{os.getpid()}/fd/{self.file.fileno()}"

    @classmethod
    def create(cls) -> Self:
        """The new namespace lasts as long as this process."""
        with cls(CURRENT).entered():
            check(LIBC.unshare(CLONE_NEWNET))
            return cls(CURRENT)

    @contextmanager
    def entered(self) -> Iterator[None]:
        with CURRENT.open("rb") as previous:
            check(LIBC.setns(self.file.fileno(), CLONE_NEWNET))
            try:
                yield
            finally:
                check(LIBC.setns(previous.fileno(), CLONE_NEWNET))

    def ip(self, *commands: str) -> None:
        with self.entered():
            for command in commands:
                subprocess.run(["ip", *command.split()], check=True)

    def sysctl(self, name: str, value: str | None = None) -> str:
        """Reads a setting below `net`, after writing it if there is a value."""
        path = Path("/proc/sys/net", name)
        with self.entered():
            if value is not None:
                path.write_text(f"{value}\n")
            return path.read_text().strip()
