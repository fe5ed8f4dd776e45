"""Serves the same pages and monitors to Prometheus and to Caravel, and prints the series that only one of them has."""

import argparse
import math
import os
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from random import Random

from ..cluster import Json
from . import jobs, lab, listed, monitors, pages, prometheus, server, written
from .case import ANNOTATION, HTTP, SERVICE_MONITOR, Case, Series, line

FAMILIES = {"pages": pages.scenario, "monitors": monitors.scenario}
# The scenarios that share a lab. Their pods must fit on its node.
BATCH = 24
# The longest time from a node's request to a series on the server, and from a monitor to that request.
GATHERED, SELECTED = 35, 45

Scenarios = dict[str, list[Case]]
Found = dict[tuple[str, str], Series]  # By scenario and case.


def parse() -> argparse.Namespace:
    names = [*(f"scrape-{name}" for name in written.SCENARIOS), *(f"scrape-{family}-SEED" for family in FAMILIES)]
    parser = argparse.ArgumentParser(prog="tests/twin/run", description=__doc__, epilog=f"scenarios: {' '.join(names)}")
    parser.add_argument("patterns", nargs="+", help="such as 'scrape-*' or scrape-pages-7")
    parser.add_argument("--seeds", type=int, default=10, help="scenarios of each family")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--logs", type=Path, help="gets Prometheus' configuration and the programs' logs")
    return parser.parse_args()


def select(patterns: list[str], seeds: range) -> Scenarios:
    named = {int(seed) for pattern in patterns if (seed := pattern.rpartition("-")[2]).isdigit()}
    scenarios = {f"scrape-{name}": cases() for name, cases in written.SCENARIOS.items()}
    scenarios |= {f"scrape-{family}-{seed}": list(draw(Random(seed))) for family, draw in FAMILIES.items() for seed in sorted({*seeds, *named})}
    for cases in scenarios.values():
        for index, case in enumerate(cases):
            case.name = ANNOTATION if case.kind == ANNOTATION else f"c{index}"
    return {name: cases for name, cases in scenarios.items() if any(fnmatch(name, pattern) for pattern in patterns)}


def by_case(samples: Iterable[tuple[dict[str, str], float]]) -> Found:
    found = defaultdict(set)
    for labels, value in samples:
        name, scenario = labels.pop("__name__"), labels.pop("namespace", "")
        case = labels.pop("case", ANNOTATION)
        # Caravel's own `node`, and the pod that the case implies, are left out.
        others = {label: text for label, text in labels.items() if (label, text) != ("node", "node-1") and (label != "pod" or text not in lab.PODS)}
        found[scenario, case].add(line(name, others, value))
    return {key: frozenset(lines) for key, lines in found.items()}


def reference(running: prometheus.Prometheus) -> Found:
    """Returns the series of the pages, once every target was scraped."""

    def is_complete() -> bool:
        targets = running.get("targets?state=active")["activeTargets"]
        return bool(targets) and all(target["health"] != "unknown" for target in targets)

    prometheus.wait("Prometheus' scrapes", is_complete)
    time.sleep(1)  # A target has its health a moment before its samples are committed.
    samples = running.query('{__name__=~".+",__name__!~"up|scrape_.*"}')
    for name in {labels["__name__"] for labels, _ in samples if labels["__name__"].endswith("_bucket")}:
        samples += [(labels | {"__name__": f"{name}:quantile"}, value) for labels, value in running.query(lab.QUANTILE.format(name))]
    # The metrics API truncates to thousandths.
    return by_case((labels, math.trunc(value * 1000) / 1000 if math.isfinite(value) else value) for labels, value in samples)


def problems(case: Case, ours: Series, theirs: Series) -> list[str]:
    if case.has_series not in (None, bool(theirs)):
        return [f"the case expects {'some' if case.has_series else 'no'} series of Prometheus"]
    if case.differs is None:
        return [f"only Caravel:    {it}" for it in sorted(ours - theirs)] + [f"only Prometheus: {it}" for it in sorted(theirs - ours)]
    if ours == theirs:
        return ["the listed difference does not occur"]
    return [] if ours == set(case.differs) else [f"Caravel has {sorted(ours)}, not {case.differs}"]


def scrape_jobs(running: lab.Lab, stored: dict[str, list[Json]], pods: list[Json], logs: Path) -> list[Json]:
    targets = prometheus.discover(running.kubeconfig, running.node, running.work, logs)
    ips = {pod["metadata"]["namespace"]: pod["status"]["podIP"] for pod in pods if pod["metadata"]["labels"]["kind"] == SERVICE_MONITOR}
    result = []
    for namespace, of_namespace in stored.items():
        with_roles = [(jobs.annotation_job(namespace), "pod")]
        for monitor in of_namespace:
            job = jobs.monitor_job(monitor, running.work.joinpath, f"{ips.get(namespace)}:{HTTP}")
            with_roles.append((job, "endpoints" if monitor["kind"] == SERVICE_MONITOR else "pod"))
        for job, role in with_roles:
            own = [target for target in targets[role] if target["__meta_kubernetes_namespace"] == namespace]
            result.append(job | {"static_configs": [{"targets": [target["__address__"]], "labels": target} for target in own]})
    return result


def compare(scenarios: Scenarios, logs: Path) -> tuple[int, int]:
    """Prints each scenario's verdict, and returns the numbers of series and of scenarios that differ."""
    with lab.start(logs) as running:
        tls = server.certificates(running.work)
        for name, value in written.SECRETS.items():
            (running.work / name).write_text(value)
        files = {name: (running.work / name).read_text() for name in [*written.SECRETS, "ca.crt", "client.crt", "client.key"]}
        stored = {name: running.create_objects(name, cases, files) for name, cases in scenarios.items()}
        pods = prometheus.wait("the pods", running.ready_pods, 300)
        requested: dict[str, dict[str, float]] = {name: {} for name in scenarios}
        for pod in pods:
            name = pod["metadata"]["namespace"]
            server.serve(lab.network_of(pod), tls, {case.name: case for case in scenarios[name]}, requested[name])
        served = time.monotonic()
        with prometheus.start(os.environ.get("PROMETHEUS", "prometheus"), scrape_jobs(running, stored, pods, logs), running.node, running.work, logs) as oracle:
            theirs = reference(oracle)
            errors = {target["scrapePool"]: target["lastError"] for target in oracle.get("targets?state=active")["activeTargets"]}
        found: dict[tuple[str, str], list[str]] = {}

        def agree() -> bool:
            """The absence of a series counts only once it would have arrived."""
            began, ours = time.monotonic(), by_case(running.series())
            for name, cases in scenarios.items():
                for case in cases:
                    key = name, case.name
                    found[key] = problems(case, ours.get(key, frozenset()), theirs.get(key, frozenset()))
            last = max([served + SELECTED, *(at + GATHERED for times in requested.values() for at in list(times.values()))])
            return began > last and not any(found.values())

        with suppress(TimeoutError):
            prometheus.wait("the same series", agree, 120)
        if strays := theirs.keys() - found.keys():
            sys.exit(f"these series were not compared: {sorted(strays)}")
        for name, cases in scenarios.items():
            wrong = [case for case in cases if found[name, case.name]]
            print(f"{'DIFFER' if wrong else 'agree':7} {name}: {sum(len(lines) for (of, _), lines in theirs.items() if of == name)} series", flush=True)
            for case in wrong:
                print(f"  {case.name}, {case.about}: {case.kind} {case.endpoint} {case.spec} {case.page!s:.1500}")
                said = [f"Caravel: {event}" for event in running.events(name) if f"/{case.name}:" in event or f'/{case.name}"' in event]
                said += [f"Prometheus: {error}" for job, error in errors.items() if error and f"/{name}/{case.name}/" in job]
                print(*(f"    {text:.400}" for text in found[name, case.name][:10] + said), sep="\n")
        return sum(map(len, theirs.values())), len({name for (name, _), texts in found.items() if texts})


def main() -> int:
    options, began = parse(), time.monotonic()
    scenarios = list(select(options.patterns, range(options.first_seed, options.first_seed + options.seeds)).items())
    if not scenarios:
        sys.exit(f"no scenario matches {' '.join(options.patterns)}")
    listed.check_manual()
    logs = options.logs or Path(tempfile.mkdtemp(prefix="caravel-twin-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    print(f"{len(scenarios)} scenarios, logs in {logs}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    counts = [compare(dict(scenarios[at : at + BATCH]), logs) for at in range(0, len(scenarios), BATCH)]
    series, differing = map(sum, zip(*counts, strict=True))
    print(f"twin: {len(scenarios)} scenarios, {series} series, {time.monotonic() - began:.0f} s: {differing} DIFFER")
    return int(differing > 0)


sys.exit(main())
