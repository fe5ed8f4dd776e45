"""What a run records, and the decisions about it. Nothing here reads a clock or the cluster."""

import re
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum

# The share of a load's episodes that must have taken effect. The neighbour may starve itself in the others.
MIN_EFFECTIVE = 0.5
LIMIT = re.compile(r"too (many|long|large|deep|complex)|exceed|at most|more than|recursion limit", re.IGNORECASE)


class Outcome(StrEnum):
    ACCEPTED = "accepted"
    # By a limit or a guard.
    REFUSED = "refused"
    UNANSWERED = "unanswered"
    # The test's mistake, or an internal error of the server.
    INVALID = "invalid"


@dataclass(frozen=True)
class Sample:
    """One operation of the other tenant, or the time between two observations of the cluster."""

    operation: str
    began: float
    seconds: float
    failure: str = ""


@dataclass
class Result:
    """One episode of a load."""

    load: str
    began: float = 0
    ended: float = 0
    choices: dict[str, object] = field(default_factory=dict)
    outcomes: Counter[Outcome] = field(default_factory=Counter)
    # Why it stopped before its load was in place.
    incomplete: str = ""
    # Invalid requests, and whatever it took from the other tenant.
    problems: list[str] = field(default_factory=list)

    @property
    def is_effective(self) -> bool:
        return not self.incomplete and self.outcomes[Outcome.ACCEPTED] + self.outcomes[Outcome.REFUSED] > 0

    def overlaps(self, sample: Sample) -> bool:
        return self.began <= sample.began + sample.seconds and sample.began <= self.ended


@dataclass(frozen=True)
class State:
    """One observation of the cluster. A server that did not respond has no term."""

    processes: dict[str, int] = field(default_factory=dict)
    oom_kills: dict[str, int] = field(default_factory=dict)
    terms: dict[str, int] = field(default_factory=dict)
    # The status of each node's condition Ready, and the time of its last transition.
    ready: dict[str, tuple[str, str]] = field(default_factory=dict)


def classify(status: int, message: str, guard: str = "") -> Outcome:
    """`guard` is a pattern for a further refusal that this request may get."""
    if status < 300:
        return Outcome.ACCEPTED
    if status in (413, 429, 431) or (status == 507 and "the datastore has no room" in message):
        return Outcome.REFUSED
    if status in (408, 502, 503, 504):
        return Outcome.UNANSWERED
    if status in (400, 403, 410, 422) and LIMIT.search(message):
        return Outcome.REFUSED
    if status in (400, 403, 409, 410, 422) and guard and re.search(guard, message):
        return Outcome.REFUSED
    return Outcome.INVALID


def judge_state(before: State, now: State) -> list[str]:
    problems = [f"{name} exited or was restarted" for name, pid in before.processes.items() if now.processes.get(name) != pid]
    problems += [f"{host} reached its memory cap, and a process was killed" for host, kills in now.oom_kills.items() if kills]
    problems += [f"an election began term {term}" for name, term in now.terms.items() if term != before.terms.get(name, term)]
    problems += [f"{node} was NotReady" for node, ready in now.ready.items() if ready[0] != "True" or ready != before.ready.get(node, ready)]
    return problems


def loads_beside(sample: Sample, episodes: list[Result]) -> str:
    return ", ".join(sorted({episode.load for episode in episodes if episode.overlaps(sample)})) or "no load"


def judge_operations(samples: list[Sample], episodes: list[Result], operations: list[str]) -> list[str]:
    problems = []
    for operation in operations:
        own = [sample for sample in samples if sample.operation == operation]
        if not own:
            problems.append(f"{operation} never ran")
        if failed := [sample for sample in own if sample.failure]:
            loads = loads_beside(failed[0], episodes)
            problems.append(f"{operation} failed {len(failed)} of {len(own)} times, first beside {loads}: {failed[0].failure}")
    return problems


def judge_loads(episodes: list[Result], loads: list[str]) -> list[str]:
    problems = []
    for load in loads:
        own = [episode for episode in episodes if episode.load == load]
        effective = sum(episode.is_effective for episode in own)
        if effective < max(1, MIN_EFFECTIVE * len(own)):
            cause = next((f": {episode.incomplete}" for episode in own if episode.incomplete), "")
            problems.append(f"{load} took effect in only {effective} of {len(own)} episodes{cause}")
        problems += [f"{load}: {problem}" for episode in own for problem in episode.problems][:1]
    return problems
