"""Deploys PostgreSQL, writes to it on whichever nodes it answers, and watches the process list for a second instance."""

import threading
import time
import uuid
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

from api import ERRORS, WAIT_TIMEOUT, Failure, until
from lab import NODES

from failover.cluster import Cluster, manifest
from failover.postgres import Connection, Rows
from failover.processes import processes
from failover.verdict import Commit, lost_commits, second_writers

# Seconds between commits, and between readings of the process list.
PACE = 0.2
SCHEMA = """CREATE EXTENSION IF NOT EXISTS amcheck;
CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS number;
CREATE TABLE IF NOT EXISTS commits (number int PRIMARY KEY, token text UNIQUE);
CHECKPOINT;
SELECT 1"""
COMMIT = """WITH next AS (UPDATE counter SET number = number + 1 RETURNING number)
INSERT INTO commits SELECT number, '{}' FROM next RETURNING number, pg_postmaster_start_time()"""


class Database:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.commits: list[Commit] = []
        # The hosts and PID namespaces in which PostgreSQL ran, and those in which it ran at the same time.
        self.containers: set[str] = set()
        self.concurrent: set[str] = set()
        self.stopped = threading.Event()

    def query(self, node: str, sql: str) -> Rows:
        with closing(Connection(self.cluster.lab.addresses[node])) as connection:
            return connection.query(sql)

    def write(self, node: str) -> None:
        while not self.stopped.wait(PACE):
            with suppress(*ERRORS), closing(Connection(self.cluster.lab.addresses[node])) as connection:
                while not self.stopped.is_set():
                    token, sent = uuid.uuid4().hex, time.monotonic()
                    for number, instance in connection.query(COMMIT.format(token)):
                        self.commits.append(Commit(int(number), token, node, instance, sent, time.monotonic()))
                    time.sleep(PACE)

    def watch_processes(self) -> None:
        def containers() -> set[str]:
            return set(processes(self.cluster.lab.cgroup, "postgres").values())

        while not self.stopped.wait(PACE):
            running = containers()
            self.containers |= running
            # A reading takes time, so only two prove an overlap.
            if len(running) > 1 and len(running & containers()) > 1:
                self.concurrent |= running

    def first_commit(self, since: float, nodes: Collection[str] = NODES) -> Commit | None:
        return next((commit for commit in self.commits if commit.sent > since and commit.node in nodes), None)

    def next_commit(self, nodes: Collection[str] = NODES, timeout: float = WAIT_TIMEOUT) -> Commit:
        now = time.monotonic()
        commit = until(f"a commit on {' or '.join(sorted(nodes))}", lambda: self.first_commit(now, nodes), timeout)
        assert commit
        return commit

    def losses(self) -> list[str]:
        commits = self.commits.copy()
        rows = until("the rows", lambda: self.query(self.next_commit().node, "SELECT number, token FROM commits"))
        return lost_commits(commits, {int(number): token for number, token in rows})

    def second_processes(self) -> list[str]:
        if not self.containers:
            raise Failure("the process list never showed PostgreSQL")
        return [f"two writers: PostgreSQL ran at once in {' and '.join(sorted(self.concurrent))}"] if self.concurrent else []

    def two_writers(self) -> list[str]:
        return self.second_processes() + second_writers(self.commits)

    def damage(self) -> list[str]:
        """Checks every table and index after a restart, so that each page is read from the volume and its checksum verified."""
        self.cluster.kubectl("delete", "pod", "postgres-0")
        self.next_commit()
        check = "pg_amcheck --host=/tmp --heapallindexed --parent-check postgres 2>&1 || echo exit status $?"
        report = self.cluster.kubectl("exec", "postgres-0", "--", "sh", "-c", check)
        return [f"the database is damaged: {' '.join(report.split())[:300]}"] if report else []


@contextmanager
def under_load(cluster: Cluster, *, fencing: bool) -> Iterator[Database]:
    objects = manifest("postgres.yaml")
    cluster.apply(objects if fencing else objects.replace("caravel.io/fencing: lease", ""))
    node = until("a node for PostgreSQL", lambda: cluster.kubectl("get", "pod", "postgres-0", "--output=jsonpath={.spec.nodeName}"))
    database = Database(cluster)
    until("PostgreSQL to start", lambda: database.query(node, SCHEMA), 600)
    with ThreadPoolExecutor(len(NODES) + 1) as pool:
        tasks = [pool.submit(database.watch_processes), *(pool.submit(database.write, node) for node in NODES)]
        try:
            yield database
        finally:
            database.stopped.set()
            (cluster.lab.work / "commits.txt").write_text("".join(f"{commit}\n" for commit in database.commits))
            with suppress(Failure):
                (cluster.lab.work / "objects.txt").write_text(cluster.kubectl("get", "nodes,pods,volumeattachments,events", "--output=wide"))
                (cluster.lab.work / "postgres.log").write_text(cluster.kubectl("logs", "postgres-0", "--request-timeout=10s"))
            for task in tasks:
                task.result()
