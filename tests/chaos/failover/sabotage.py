"""Shows that each check can fail, on a database without fencing."""

import time

from lab import NODES, Lab

from failover.cluster import Cluster, Fault
from failover.database import Database, under_load
from failover.verdict import second_writers

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


def play(lab: Lab) -> list[str]:
    with under_load(Cluster(lab, "--server-config=node-failure-profile: fast"), fencing=False) as database:
        if problems := database.damage() + database.losses() + database.two_writers():
            return problems
        overwrite_page(database)
        reports = {"a damaged page": database.damage()}
        crash_before_flush(database)
        reports["lost commits"] = database.losses()
        replace_running_instance(database)
        reports["two writers in the process list"] = database.second_processes()
        reports["two writers in the commits"] = second_writers(database.commits)
    for defect, report in reports.items():
        print(f"{defect}: {report}")
    return [f"no check reported {defect}" for defect, report in reports.items() if not report]


def overwrite_page(database: Database) -> None:
    node = database.next_commit().node
    [[file]] = database.query(node, "CREATE TABLE victim AS SELECT 1; CHECKPOINT; SELECT pg_relation_filepath('victim')")
    database.cluster.kubectl("exec", "postgres-0", "--", "sh", "-c", f"echo x | dd of=$PGDATA/{file} bs=1 seek=4000 conv=notrunc,fsync")


def crash_before_flush(database: Database) -> None:
    node = database.next_commit().node
    database.query(node, "ALTER SYSTEM SET synchronous_commit = off")
    [[wal_writer, _]] = database.query(node, "SELECT pid, pg_reload_conf() FROM pg_stat_activity WHERE backend_type = 'walwriter'")
    database.cluster.kubectl("exec", "postgres-0", "--", "sh", "-c", f"kill -STOP {wal_writer}")
    time.sleep(2)
    database.cluster.inject(Fault.POWER_CUT, node)
    database.cluster.repair(Fault.POWER_CUT, node)


def replace_running_instance(database: Database) -> None:
    """An administrator declares a node to be off that is only partitioned."""
    node = database.next_commit().node
    database.cluster.inject(Fault.SERVER_PARTITION, node)
    database.cluster.kubectl("taint", "node", node, OUT_OF_SERVICE)
    database.next_commit(set(NODES) - {node})
    database.next_commit([node])
