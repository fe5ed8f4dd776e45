"""Decides from a seed which events happen, and in which steps time passes. Pure."""

import random
from dataclasses import dataclass

# Days. The longest step is under six months, after which a running server's certificates would never expire unrenewed.
SHORTEST, LONGEST = 21, 150
# After the last year, so that a run of ten years outlives the first CA.
OVERTIME = 30


@dataclass(frozen=True)
class Episode:
    # Empty while nothing happens.
    event: str
    # The days of each step.
    steps: tuple[int, ...]


def steps(rng: random.Random, days: int) -> tuple[int, ...]:
    """Only the last one reaches `days`."""
    drawn: list[int] = []
    while sum(drawn) < days:
        drawn.append(rng.randint(SHORTEST, LONGEST))
    return tuple(drawn)


def plan(rng: random.Random, years: int, events: dict[str, int], *, all_events: bool) -> list[Episode]:
    """`events` has the days that each lasts. Unless `all_events` is set, those that do not fit into the years are left out."""
    left, episodes = years * 365 + OVERTIME, []
    for name in rng.sample(sorted(events), len(events)):
        episode = Episode(name, steps(rng, events[name]))
        if all_events or sum(episode.steps) <= left:
            episodes.append(episode)
            left -= sum(episode.steps)
    episodes += [Episode("", (days,)) for days in steps(rng, left)]
    rng.shuffle(episodes)
    return episodes
