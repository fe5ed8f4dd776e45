"""The simulated time, and each host's clock. libfaketime adds the offset in a file to the time of day that a process reads."""

import time
from pathlib import Path

from api import Failure

MINUTE, HOUR, DAY = 60, 3600, 86_400
YEAR = 365 * DAY
# On every host, which has a /etc/caravel of its own.
HOST_FILE = Path("/etc/caravel/faketime")


def environment(file: Path) -> list[str]:
    """Monotonic clocks, and with them all timeouts, keep running at the real pace."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        raise Failure("libfaketime is not installed")
    settings = ["FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]
    return [f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={file}", *settings]


def date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def write(file: Path, offset: int) -> None:
    part = file.with_suffix(".part")
    part.write_text(f"{offset:+d}\n")
    part.replace(file)


class Clocks:
    def __init__(self, admin: Path, hosts: dict[str, Path]) -> None:
        self.admin, self.hosts = admin, hosts
        # Seconds that the simulated time is ahead of the real one, and that each wrong clock is ahead of the simulated time.
        self.offset = 0
        self.errors: dict[str, int] = {}
        self.store()

    def now(self) -> float:
        return time.time() + self.offset

    def advance(self, seconds: int) -> None:
        self.offset += seconds
        self.store()

    def skew(self, host: str, seconds: int) -> None:
        self.errors[host] = seconds
        self.store()

    def unset(self, host: str) -> None:
        """To 2 January 1970."""
        self.skew(host, DAY - int(self.now()))

    def correct(self) -> None:
        self.errors.clear()
        self.store()

    def store(self) -> None:
        write(self.admin, self.offset)
        for host, file in self.hosts.items():
            write(file, self.offset + self.errors.get(host, 0))
