"""Selects sequences by name, plays them, and reports. `writes-KIND-SEED` is random, and `writes-story-NAME` is written out."""

import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from fnmatch import fnmatch
from pathlib import Path
from typing import TypeVar

from ..cluster import Cluster
from . import kinds, report, servers
from .kinds import Kind
from .report import Group
from .samples import SAMPLES
from .sequence import Sequence
from .shrink import shrink
from .stories import STORIES

PREFIX, STORY = "writes-", "writes-story-"
KINDS = {kinds.key(*kind): kind for kind in SAMPLES}
JOBS, REPLAYS = 4, 3
T = TypeVar("T")


def names(patterns: list[str], seeds: range) -> list[str]:
    """A full name needs no matching seed."""
    named = [int(seed) for pattern in patterns if (seed := pattern.rpartition("-")[2]).isdigit() and int(seed) not in seeds]
    found = [f"{PREFIX}{key}-{seed}" for key in KINDS for seed in sorted({*seeds, *named})] + [STORY + name for name in STORIES]
    return [name for name in found if any(fnmatch(name, pattern) for pattern in patterns)]


def key_of(name: str) -> str:
    return STORIES[name.removeprefix(STORY)].kind if name.startswith(STORY) else name.split("-")[1]


def for_each(tasks: list[tuple[Kind, T]], action: Callable[[T], object]) -> None:
    """The sequences of a kind all write the same object, so only different kinds run at the same time."""

    def run_kind(kind: Kind) -> None:
        for task in [task for other, task in tasks if other == kind]:
            action(task)

    ordered = [kind for kind, _ in Counter(kind for kind, _ in tasks).most_common()]
    pool = ThreadPoolExecutor(JOBS)
    try:
        list(pool.map(run_kind, [kind for kind in ordered if kind.name not in kinds.ALONE]))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    for kind in ordered:
        if kind.name in kinds.ALONE:
            run_kind(kind)


def examine(sequences: list[Sequence], logs: Path, reproductions: int) -> list[Group]:
    def play(sequence: Sequence) -> None:
        story = STORIES.get(sequence.name.removeprefix(STORY))
        sequence.play(story.writes if story else None)
        steps = (f"{write} -> {outcome.code}" for write, outcome in zip(sequence.writes, sequence.outcomes, strict=True))
        (logs / f"{sequence.name}.log").write_text("\n".join([*steps, *map(report.describe, sequence.findings), ""]))

    def reproduce(group: Group) -> None:
        examples = (shrink(finding, sequences[0].servers) for finding in (group.findings * REPLAYS)[:REPLAYS])
        example = next(filter(None, examples), None)
        group.example, group.is_repeated = example or group.example, example is not None

    for_each([(sequence.kind, sequence) for sequence in sequences], play)
    groups = report.grouped([finding for sequence in sequences for finding in sequence.findings])
    if groups:
        print(f"{len(sequences)} sequences showed {len(groups)} symptoms; replaying {len(groups[:reproductions])}", flush=True)
    for_each([(group.example.kind, group) for group in groups[:reproductions]], reproduce)
    return groups


def compare(selected: list[str], pair: tuple[Cluster, Cluster], stop_controllers: Callable[[], None], logs: Path, reproductions: int) -> int:
    began = time.monotonic()
    loaded = {key: kinds.load(pair[1], *KINDS[key]) for key in set(map(key_of, selected))}
    sequences = [Sequence(name, loaded[key_of(name)], pair) for name in selected]
    groups = examine([each for each in sequences if each.kind.is_reconciled], logs, reproductions)
    stop_controllers()
    groups += examine([each for each in sequences if not each.kind.is_reconciled], logs, reproductions)
    for group in sorted(groups, key=lambda each: -len(each.findings)):
        print(group, end="\n\n")
    (logs / "signatures.tsv").write_text(report.signatures([finding for group in groups for finding in group.findings]))
    failed = {finding.name for group in groups if group.is_repeated for finding in group.findings}
    codes = [outcome.code for sequence in sequences for outcome in sequence.outcomes]
    rules = Counter(rule for sequence in sequences for rule in sequence.rules)
    print("listed:", ", ".join(f"{rule} {count}" for rule, count in rules.most_common()) or "none")
    print(
        f"twin: {len(sequences)} sequences, {len(codes)} writes, {sum(code < 400 for code in codes)} accepted, {time.monotonic() - began:.0f} s:",
        f"{len(sequences) - len(failed)} agree, {len(failed)} DIFFER with {sum(group.is_repeated for group in groups)} symptoms",
    )
    return int(bool(failed))


def run(selected: list[str], logs: Path, is_self_check: bool, is_grpc: bool, reproductions: int) -> int:
    with ExitStack() as stack:
        subject, reference = servers.start(stack, logs, is_self_check)
        if missing := kinds.without_sample(reference):
            raise SystemExit(f"tests/twin/writes/samples.py lacks {', '.join(missing)}")
        if not is_grpc:
            return compare(selected, (subject, reference), lambda: None if is_self_check else servers.stop_controllers(subject), logs, reproductions)
        from .rpc import GrpcCluster  # Other runs do not need grpcio.

        over_grpc = stack.enter_context(closing(GrpcCluster(subject)))

        def restart() -> None:
            servers.stop_controllers(subject)
            over_grpc.reconnect()

        return compare(selected, (over_grpc, reference), restart, logs, reproductions)
