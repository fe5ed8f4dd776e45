"""Runs the same pods on Caravel's node and on a kubelet, and prints where they differ, as CARAVEL <> KUBELET."""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from fnmatch import fnmatch
from pathlib import Path

from ..cluster import Cluster, Json, path
from . import images, listed, table
from .generate import Generator
from .side import Side
from .view import Observations

PREFIX = "kubelet-"
Pair = list[Observations]  # Caravel's, and the kubelet's.


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/twin/run", description=__doc__)
    parser.add_argument("patterns", nargs="+", help="such as 'kubelet-*', 'kubelet-volume-*' or kubelet-random-7")
    parser.add_argument("--seeds", type=int, default=10, help="pods that are drawn from the schema")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=16, help="pods at a time on each node")
    parser.add_argument("--plays", type=int, default=3, help="how often a pod must differ")
    parser.add_argument("--logs", type=Path, help="gets each pod's manifest and observations, and the nodes' logs")
    options = parser.parse_args()
    if not all(pattern.startswith(PREFIX) for pattern in options.patterns):
        parser.error("pods need real nodes, so they cannot run with other scenarios")
    return options


@contextmanager
def lab(logs: Path) -> Iterator[tuple[Cluster, str]]:
    """Yields the cluster, and the digest of the image `twin:pinned`."""
    with tempfile.TemporaryDirectory(prefix="caravel-twin-") as work:
        images.build(Path(work))
        command = [table.HERE / "lab", Path(work, "imported.tar"), logs.resolve()]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
            directory = process.stdout.readline().strip() if process.stdout else ""
            if not directory:
                sys.exit(process.wait() or 1)
            os.environ |= {"CARAVEL_LAB": directory, "KUBECONFIG": f"{directory}/kubeconfig.yaml"}
            yield Cluster(Path(os.environ["KUBECONFIG"])), images.push(Path(work), directory)


def play(cluster: Cluster, digest: str, number: int, rows: dict[str, Json], jobs: int) -> dict[str, Pair]:
    pairs: dict[str, Pair] = {}
    with closing(Side(cluster, "node-1", f"twin-c{number}", digest)) as ours, closing(Side(cluster, "node-2", f"twin-k{number}", digest)) as theirs:
        for is_alone in (False, True):
            # Each node has its own queue, so that the faster one does not wait.
            pools = {side: ThreadPoolExecutor(1 if is_alone else jobs) for side in (ours, theirs)}
            names = [name for name, row in rows.items() if row.get("alone", False) == is_alone]
            try:
                started = {name: [pool.submit(side.observe, name, rows[name]) for side, pool in pools.items()] for name in names}
                pairs |= {name: [future.result() for future in futures] for name, futures in started.items()}
            finally:
                for pool in pools.values():
                    pool.shutdown(wait=False, cancel_futures=True)
    return pairs


def main() -> int:
    options, began = parse(), time.monotonic()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    named = {int(seed) for pattern in options.patterns if (seed := pattern.removeprefix(f"{PREFIX}random-")).isdigit()}
    seeds = {f"random-{seed}": seed for seed in sorted({*range(options.first_seed, options.first_seed + options.seeds), *named})}
    written = table.rows()
    names = [name for name in [*written, *seeds] if any(fnmatch(PREFIX + name, pattern) for pattern in options.patterns)]
    if not names:
        sys.exit(f"no pod matches {' '.join(options.patterns)}")
    logs = options.logs or Path(tempfile.mkdtemp(prefix="caravel-twin-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    print(f"{len(names)} pods, {options.seeds} seeds from {options.first_seed}, logs in {logs}", flush=True)
    verdicts: dict[str, str] = {}
    unlisted: dict[str, list[dict[str, str]]] = {}  # For each pod and play, the differences by key.
    observations = 0
    with lab(logs) as (cluster, digest):
        runtime = cluster.call("GET", path("Node", name="node-2"))[1]["status"]["nodeInfo"]["containerRuntimeVersion"]
        is_old = runtime.startswith("containerd://1.")
        generator = Generator(cluster)
        rows = {name: generator.row(seeds[name]) if name in seeds else written[name] for name in names}
        verdicts |= {name: "skipped" for name, row in rows.items() if is_old and row.get("needs") == "containerd 2"}
        for number in range(1, options.plays + 1):
            pending = {name: row for name, row in rows.items() if name not in verdicts}
            if not pending:
                break
            for name, (ours, theirs) in play(cluster, digest, number, pending, options.jobs).items():
                record = {"pod": table.manifest(name, rows[name]), "caravel": ours, "kubelet": theirs}
                (logs / f"{PREFIX}{name}.{number}.json").write_text(json.dumps(record, indent=1))
                observations += len(ours | theirs) if number == 1 else 0
                rules, rest = listed.explain(name, record, is_old)
                unlisted.setdefault(name, []).append(rest)
                if not rest:
                    verdicts[name] = "agree-on-replay" if number > 1 else "listed" if rules else "agree"
            print(f"play {number}: {len(rows) - len(verdicts)} of {len(pending)} pods differ", flush=True)
    for name in names:
        plays = unlisted.get(name, [{}])
        repeated = [difference for key, difference in plays[-1].items() if all(key in other for other in plays)]
        word = verdicts.setdefault(name, "DIFFER" if repeated else "UNSTABLE")
        if word not in ("agree", "listed"):
            print(f"{word:16}{PREFIX}{name}", *(f"  ! {difference[:600]}" for difference in repeated or plays[0].values()), sep="\n")
    counts = Counter(verdicts.values())
    totals = ", ".join(f"{count} {word}" for word, count in counts.most_common())
    print(f"twin: {len(names)} pods, {observations} observations, {runtime}, {time.monotonic() - began:.0f} s: {totals}")
    return int("DIFFER" in counts or "UNSTABLE" in counts)


sys.exit(main())
