"""Turns what a run observed into a list of problems. Pure."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from growth import MIN_SAMPLES, floors, keeps_growing
from verdict import table

# By how much a measure's minimum may rise from one quarter of the run to the next, twice. The default is 0.
# Memory and disk hold a watch history and a Raft log, which take longer than a run to reach their bounds.
# A node's services run twice for a while after each renewal.
TOLERANCE = {"daemon MiB": 12, "helpers MiB": 4, "disk MiB": 8, "files": 4, "objects": 10}
TOLERANCE |= {"processes": 3, "threads": 3, "descriptors": 8, "API connections": 10}
# The share of writes that must be acknowledged, although servers are off at times.
MIN_ACKNOWLEDGED = 0.7


@dataclass(frozen=True)
class Container:
    """A node's long-lived container."""

    id: str
    restarts: int
    # How often its node had lost power by then.
    power_failures: int


def judge_restarts(name: str, seen: list[Container]) -> list[str]:
    problems = []
    for before, after in zip(seen, seen[1:], strict=False):
        allowed = after.power_failures - before.power_failures
        if after.restarts - before.restarts > allowed or (after.id != before.id and not allowed):
            problems.append(f"the container {name} restarted without a reboot: {before}, then {after}")
    return problems


def judge_writes(attempts: int, acknowledged: Collection[str], stored: dict[str, set[str]]) -> list[str]:
    lost = {server: sorted(set(acknowledged) - keys) for server, keys in stored.items()}
    problems = [f"{server} has lost {len(keys)} acknowledged writes, such as {keys[0]}" for server, keys in lost.items() if keys]
    if not acknowledged or len(acknowledged) < MIN_ACKNOWLEDGED * attempts:
        problems.append(f"only {len(acknowledged)} of {attempts} writes were acknowledged")
    return problems


def judge_events(planned: Iterable[str], happened: Collection[str]) -> list[str]:
    return [f"{name} was planned and did not happen" for name in planned if name not in happened]


def judge_growth(samples: dict[str, list[dict[str, float]]]) -> tuple[str, list[str]]:
    """`samples` has each host's, from the steps in which it was on. A host with too few is not judged."""
    hosts = {host: series for host, series in samples.items() if len(series) >= MIN_SAMPLES}
    rows, problems = [["minimum in quarters 2, 3, 4", *hosts]], []
    for measure in dict.fromkeys(measure for series in hosts.values() for measure in series[0]):
        rows.append([measure])
        for host, series in hosts.items():
            values = [sample[measure] for sample in series if measure in sample]
            cell = " ".join(f"{floor:.0f}" for floor in floors(values)) if values else "-"
            if values and keeps_growing(values, TOLERANCE.get(measure, 0)):
                problems.append(f"{host} keeps growing in {measure}: {cell}")
            rows[-1].append(cell)
    return table(rows), problems
