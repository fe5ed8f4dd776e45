"""Clients that run throughout a migration. Each creates FLAG, and runs until that file is deleted.

clients.py insert ADDRESS FLAG        prints the ID of each row whose commit PostgreSQL has acknowledged
clients.py verify ADDRESS             fails unless PostgreSQL has every ID on the standard input
clients.py downtime FLAG ADDRESS...   prints the longest time for which the site did not respond at each address
"""

import contextlib
import http.client
import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from api import Failure
from failover import postgres

postgres.PORT = 30432
SITE_PORT = 30080


def query(address: str, sql: str) -> postgres.Rows:
    with contextlib.closing(postgres.Connection(address)) as connection:
        return connection.query(sql)


def insert(address: str, flag: Path) -> None:
    flag.touch()
    for row in itertools.takewhile(lambda _: flag.exists(), itertools.count()):
        with contextlib.suppress(OSError, Failure):
            query(address, f"CREATE TABLE IF NOT EXISTS rows (id int PRIMARY KEY); INSERT INTO rows VALUES ({row})")
            print(row, flush=True)
        time.sleep(0.5)


def verify(address: str) -> None:
    acknowledged = set(sys.stdin.read().split())
    lost = acknowledged - {row[0] for row in query(address, "SELECT id FROM rows")}
    if lost or not acknowledged:
        sys.exit(f"of {len(acknowledged)} acknowledged commits, these are lost: {sorted(lost)}")


def is_served(address: str) -> bool:
    with contextlib.suppress(OSError, http.client.HTTPException):
        with contextlib.closing(http.client.HTTPConnection(address, SITE_PORT, timeout=1)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status == 200
    return False


def downtime(address: str, flag: Path) -> str:
    last, longest, is_up = time.monotonic(), 0.0, False
    # The last outage counts too, unless the test has removed its directory.
    while flag.exists() or (not is_up and flag.parent.exists() and time.monotonic() - last < 300):
        if is_up := is_served(address):
            longest, last = max(longest, time.monotonic() - last), time.monotonic()
        time.sleep(0.5)
    if not is_up:
        sys.exit(f"the site did not return at {address}")
    return f"{longest:.0f} s at {address}"


match sys.argv[1:]:
    case ["insert", address, flag]:
        insert(address, Path(flag))
    case ["verify", address]:
        verify(address)
    case ["downtime", flag, *addresses]:
        Path(flag).touch()
        with ThreadPoolExecutor(len(addresses)) as pool:
            print(", ".join(pool.map(lambda address: downtime(address, Path(flag)), addresses)))
    case _:
        sys.exit(__doc__)
