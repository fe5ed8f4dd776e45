"""Turns a run's samples and tally of churn into tables and a list of problems."""

from collections import Counter

from growth import floors, has_risen, keeps_growing
from lab import RESTARTED
from sample import Sample

# By how much a measure may rise from one quarter of the run to the next. The default is 0.
TOLERANCE = {"daemon MiB": 1, "helpers MiB": 1, "disk MiB": 0.25, "descriptors": 1, "threads": 2, "API connections": 40, "watches": 2}
# Sizes may also rise by this share, if that is more.
SIZE_TOLERANCE = 0.05
# These are the same at every quiet point, so one lasting rise is a leak.
EXACT = {"processes", "mounts", "cgroups", "netns", "links", "nftables"}
# The share of rounds in which each kind of churn must have worked on each node.
MIN_SUCCESS = 0.8


def table(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) + 2 for column in zip(*rows, strict=True)]
    return "\n".join("".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def judge_growth(samples: list[Sample]) -> tuple[str, list[str]]:
    hosts, problems = list(samples[0]), []
    rows = [["minimum in quarters 2, 3, 4", *hosts]]
    for measure in dict.fromkeys(measure for host in hosts for measure in samples[0][host]):
        rows.append([measure])
        for host in hosts:
            if measure not in samples[0][host] or (measure == "daemon MiB" and host in RESTARTED):
                rows[-1].append("-")
                continue
            series = [sample[host][measure] for sample in samples]
            cell = " ".join(f"{round(floor, 1):g}" for floor in floors(series))
            relative = SIZE_TOLERANCE * floors(series)[0] if measure.endswith("MiB") else 0
            if has_risen(series) if measure in EXACT else keeps_growing(series, max(TOLERANCE.get(measure, 0), relative)):
                problems.append(f"{host} leaks {measure}: {cell}")
                cell += " LEAK"
            rows[-1].append(cell)
    return table(rows), problems


def judge_churn(worked: Counter[tuple[str, str]], kinds: list[str], nodes: tuple[str, ...], rounds: int) -> tuple[str, list[str]]:
    rows = [[f"worked, of {rounds} rounds", *nodes], *([kind, *(str(worked[kind, node]) for node in nodes)] for kind in kinds)]
    rare = [(kind, node) for kind in kinds for node in nodes if worked[kind, node] < MIN_SUCCESS * rounds]
    return table(rows), [f"{node}: {kind} worked in only {worked[kind, node]} of {rounds} rounds" for kind, node in rare]
