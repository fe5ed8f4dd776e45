"""Judges what the clients saw. Each commit increments a counter, and stores a row with the counter's value."""

from dataclasses import dataclass
from itertools import groupby, pairwise

# So many seconds without a failed request end an outage.
RECOVERED_AFTER = 2


@dataclass(frozen=True)
class Commit:
    number: int
    # Unique to the attempt.
    token: str
    node: str
    # The start time of the PostgreSQL that acknowledged it.
    instance: str
    # On the test's monotonic clock.
    sent: float
    acknowledged: float


def lost_commits(commits: list[Commit], stored: dict[int, str]) -> list[str]:
    """`stored` has the token of each number, and was read after all of `commits`."""
    lost = [commit for commit in commits if stored.get(commit.number) != commit.token]
    return [f"{len(lost)} acknowledged commits are lost, first number {lost[0].number} on {lost[0].node}"] if lost else []


def second_writers(commits: list[Commit]) -> list[str]:
    """Reports an instance that acknowledged a commit after its successor had."""
    in_order = sorted(commits, key=lambda commit: commit.acknowledged)
    turns = [next(turn) for _, turn in groupby(in_order, lambda commit: commit.instance)]
    replaced = set()
    for before, commit in pairwise(turns):
        replaced.add(before.instance)
        if commit.instance in replaced:
            return [f"two writers: {commit.node} acknowledged number {commit.number} after {before.node} had taken over"]
    return []


def outage(cut: float, failures: list[float]) -> float:
    """The seconds during which requests kept failing after `cut`. A single late failure adds nothing."""
    times = [cut, *(sent for sent in failures if sent > cut)]
    return sum(later - earlier for earlier, later in pairwise(times) if later - earlier < RECOVERED_AFTER)
