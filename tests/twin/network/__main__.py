"""Compares DNS with CoreDNS and Services with kube-proxy, and prints where they differ, as CARAVEL <> ORIGINAL."""

import argparse
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from fnmatch import fnmatch
from pathlib import Path
from random import Random

from . import dns, lab, listed, services
from .scenario import Play, Result

FAMILIES: dict[str, Callable[[lab.Lab], AbstractContextManager[Play]]] = {"network-dns": dns.start, "network-services": services.start}
SHOWN = 10


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/twin/run", description=__doc__, epilog=f"families: {' '.join(FAMILIES)}")
    parser.add_argument("patterns", nargs="+", help="such as 'network-*' or network-dns-7")
    parser.add_argument("--seeds", type=int, default=10, help="scenarios of each family")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--logs", type=Path, help="gets the objects and differences of each scenario, and the programs' logs")
    options = parser.parse_args()
    if not all(pattern.startswith("network-") for pattern in options.patterns):
        parser.error("the network is compared on a lab of its own, so it cannot run with other scenarios")
    return options


def select(family: str, patterns: list[str], seeds: range) -> list[int]:
    named = {int(seed) for pattern in patterns if (seed := pattern.removeprefix(f"{family}-")).isdigit()}
    return sorted(named | {seed for seed in seeds if any(fnmatch(f"{family}-{seed}", pattern) for pattern in patterns)})


def report(name: str, result: Result, logs: Path) -> str:
    (logs / f"{name}.log").write_text("\n".join(result.log) + "\n")
    word = "DIFFER" if result.unlisted else "listed" if result.listed else "agree"
    print(f"{word:7} {name}: {result.compared} comparisons", *sorted(result.listed), flush=True)
    for difference in result.unlisted[:SHOWN]:
        print(f"  ! {difference}")
    return word


def main() -> int:
    options, began = parse(), time.monotonic()
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    selected = {family: chosen for family in FAMILIES if (chosen := select(family, options.patterns, seeds))}
    if not selected:
        sys.exit(f"no scenario matches {' '.join(options.patterns)}")
    listed.check_manual()
    logs = options.logs or Path(tempfile.mkdtemp(prefix="caravel-twin-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    print(f"{sum(map(len, selected.values()))} scenarios, logs in {logs}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    words: Counter[str] = Counter()
    compared = 0
    with ExitStack() as stack:
        running = stack.enter_context(lab.start(logs))
        for family, chosen in selected.items():
            with FAMILIES[family](running) as play:
                for seed in chosen:
                    result = play(Random(seed))
                    compared += result.compared
                    words[report(f"{family}-{seed}", result, logs)] += 1
    counts = ", ".join(f"{count} {word}" for word, count in words.most_common())
    print(f"twin: {words.total()} scenarios, {compared} comparisons, {time.monotonic() - began:.0f} s: {counts}")
    return int("DIFFER" in words)


sys.exit(main())
