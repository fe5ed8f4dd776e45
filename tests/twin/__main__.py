"""Plays scenarios on Caravel and on Kubernetes, and prints where they differ, as CARAVEL <> KUBERNETES."""

import argparse
import gc
import signal
import ssl
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from . import clock, fixtures, metrics, planes, scenarios
from .cluster import Cluster
from .verdict import FAILING, Verdict, judge
from .writes import runner as writes

FEW, BUSY = 30, 0.35  # Beyond a few, no scenario starts while a controller takes more seconds than this to react.


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/twin/run", description=__doc__, epilog=f"families: {' '.join(scenarios.FAMILIES)}")
    parser.add_argument("patterns", nargs="*", default=["*"], help="such as 'job-*', job-7 or 'story-*'; sequences of writes run only if selected, as 'writes-*' or writes-pod-7")
    parser.add_argument("--seeds", type=int, default=10, help="scenarios of each family")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=120, help="most scenarios at a time; a busy machine gets fewer")
    parser.add_argument("--plays", type=int, default=3, help="how often a scenario must differ")
    parser.add_argument("--reproductions", type=int, default=50, help="most symptoms of writes for which a short sequence is searched")
    parser.add_argument("--logs", type=Path, help="gets the steps and differences of each play, and the servers' logs")
    parser.add_argument("--self-check", action="store_true", help="compare Kubernetes with itself, to find a scenario's ties and races")
    parser.add_argument("--grpc", action="store_true", help="send sequences of writes to Caravel over gRPC")
    options = parser.parse_args()
    if options.grpc and (options.self_check or not options.patterns[0].startswith(writes.PREFIX)):
        parser.error("--grpc needs sequences of writes, and Caravel")
    if len({pattern.startswith(writes.PREFIX) for pattern in options.patterns}) > 1:
        parser.error("sequences of writes need servers without controllers, so they cannot run with other scenarios")
    return options


def start(stack: ExitStack, names: list[str], logs: Path, is_self_check: bool) -> tuple[dict[str, Cluster], Cluster]:
    """Returns each scenario's lab, and the reference. A new leader reconciles everything, which would hide a missing timer: so two labs."""
    work = stack.enter_context(planes.scratch())
    reference = stack.enter_context(planes.kubernetes(work / "kubernetes", logs))
    sizes = {name: 3 if scenarios.changes_leader(name) else 1 for name in names}
    labs = {size: stack.enter_context(planes.caravel(work / f"lab-of-{size}", logs, size)) for size in set(sizes.values()) if not is_self_check}
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(work / "kubernetes/server.crt", work / "kubernetes/server.key")
    for cluster in [reference, *labs.values()]:
        stack.enter_context(cluster)
        fixtures.create(cluster)
        metrics.serve(cluster, tls)
        clock.start(cluster)
    if 3 in labs:
        planes.keep_changing_leader(labs[3])
    return {name: labs.get(size, reference) for name, size in sizes.items()}, reference


def main() -> int:
    options, began = parse(), time.monotonic()
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    is_writes = options.patterns[0].startswith(writes.PREFIX)
    names = (writes.names if is_writes else scenarios.names)(options.patterns, seeds)
    if not names:
        sys.exit(f"no scenario matches {' '.join(options.patterns)}")
    logs = options.logs or Path(tempfile.mkdtemp(prefix="caravel-twin-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    print(f"{len(names)} scenarios, {len(seeds)} seeds from {seeds.start}, logs in {logs}", flush=True)
    gc.set_threshold(100_000)  # Decoded JSON has no cycles.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if is_writes:
        return writes.run(names, logs, options.self_check, options.grpc, options.reproductions)
    started: list[Future[Verdict]] = []
    with ThreadPoolExecutor(options.jobs) as pool, ExitStack() as stack:
        subjects, reference = start(stack, names, logs, options.self_check)
        for name, subject in subjects.items():
            limit = 1 if scenarios.runs_alone(name) else options.jobs
            while running := sum(not future.done() for future in started):
                time.sleep(0.3)
                if running < limit and (running < FEW or max(subject.latency, reference.latency) < BUSY):
                    break
            subject.check()
            reference.check()
            started.append(pool.submit(judge, name, subject, reference, options.plays, logs))
        verdicts = [future.result() for future in started]
    counts = Counter(verdict.word for verdict in verdicts)
    print(
        f"twin: {len(verdicts)} scenarios, {sum(verdict.steps for verdict in verdicts)} steps,",
        f"{max(lab.leader_changes for lab in subjects.values())} changes of leader, {time.monotonic() - began:.0f} s:",
        ", ".join(f"{count} {word}" for word, count in counts.most_common()),
    )
    return int(any(word in counts for word in FAILING))


sys.exit(main())
