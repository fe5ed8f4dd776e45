"""Scenarios by name: `FAMILY-SEED` is random, `story-NAME` is written out."""

from collections.abc import Iterator
from fnmatch import fnmatch
from random import Random

from ..steps import NEW_LEADER, REST, Step
from .autoscalers import autoscaler
from .nodes import failures, placement, preemption, taints, zone
from .objects import budget, garbage, namespace, quota, service, volumes
from .stories import STORIES
from .workloads import cronjob, daemonset, deployment, job, replicaset, shrinking, statefulset, unavailable

QUICK = (taints, placement, preemption, deployment, shrinking, replicaset, statefulset, unavailable, daemonset, job, cronjob, budget, garbage, quota, service, volumes)


def leader(rng: Random) -> Iterator[Step]:
    """A scenario of another family, on a lab whose leader keeps changing."""
    yield from rng.choice(QUICK)(rng)
    yield NEW_LEADER


FAMILIES = {family.__name__: family for family in (leader, failures, zone, namespace, autoscaler, *QUICK)}


def changes_leader(name: str) -> bool:
    return name.startswith("leader-")


def runs_alone(name: str) -> bool:
    """The nodes of other scenarios wake controllers, which would hide a missing timer."""
    return name.endswith("-alone")


def names(patterns: list[str], seeds: range) -> list[str]:
    """In the order of their starts: the families are mixed, and the slow ones end early. A full name needs no matching seed."""
    order = {f"story-{name}": 2 if runs_alone(name) else index / len(STORIES) for index, name in enumerate(STORIES)}
    for name, family in FAMILIES.items():
        share = 1 if family in QUICK else 0.2 if family is leader else 0.7
        order |= {f"{name}-{seed}": share * index / len(seeds) for index, seed in enumerate(seeds)}
        order |= {pattern: 0 for pattern in patterns if pattern.startswith(name) and pattern.removeprefix(f"{name}-").isdigit()}
    return [name for name in sorted(order, key=order.__getitem__) if any(fnmatch(name, pattern) for pattern in patterns)]


def steps(name: str) -> list[Step]:
    family, _, rest = name.partition("-")
    return [*(STORIES[rest] if family == "story" else FAMILIES[family](Random(name))), REST]
