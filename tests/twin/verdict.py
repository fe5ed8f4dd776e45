"""Judges a scenario. Both control planes have legal races, so one that differs is played again."""

import traceback
from dataclasses import dataclass
from pathlib import Path

from . import scenarios
from .cluster import Cluster
from .play import Play
from .world import World

FAILING = ("DIFFER", "UNSTABLE", "ERROR")
PATIENCE, REPLAY_PATIENCE = 15, 35  # Seconds. The clock follows one controller, and another may be further behind.


@dataclass(frozen=True)
class Verdict:
    word: str
    steps: int
    detail: str


def play_once(name: str, subject: Cluster, reference: Cluster, log: Path, patience: float) -> Play:
    with World(subject) as ours, World(reference) as theirs, log.open("w", buffering=1) as file:
        play = Play(ours, theirs, file, patience)
        play.run(scenarios.steps(name))
        return play


def summarize(plays: list[Play]) -> Verdict:
    last = plays[-1]
    kinds = ", ".join(sorted({difference.kind for play in plays for difference in play.differences}))
    if last.differences:
        is_repeated = set(last.differences).intersection(*(play.differences for play in plays))
        return Verdict("DIFFER" if is_repeated else "UNSTABLE", last.steps, kinds)
    if len(plays) > 1:
        return Verdict("agree-on-replay", last.steps, kinds)
    return Verdict("listed" if last.listed else "agree", last.steps, last.listed or "")


def judge(name: str, subject: Cluster, reference: Cluster, most_plays: int, logs: Path) -> Verdict:
    plays: list[Play] = []
    try:
        while not plays or (plays[-1].differences and len(plays) < most_plays):
            plays.append(play_once(name, subject, reference, logs / f"{name}.{len(plays) + 1}.log", REPLAY_PATIENCE if plays else PATIENCE))
        verdict = summarize(plays)
    except Exception as error:
        (logs / f"{name}.error.log").write_text(traceback.format_exc())
        verdict = Verdict("ERROR", 0, repr(error))
    print(f"{verdict.word:16}{name:40}{verdict.detail[:200]}".rstrip() + "\n", end="", flush=True)
    return verdict
