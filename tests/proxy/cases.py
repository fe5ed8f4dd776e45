"""The registry of scenarios. A case is one variant of a scenario, in one protocol, with one seed."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from random import Random

from .play import Play

Script = Callable[[Play, str], None]


@dataclass(frozen=True)
class Scenario:
    name: str
    script: Script
    variants: tuple[str, ...]
    protocols: tuple[str, ...]
    sites: tuple[str, ...]
    delayed: bool
    timed: bool


@dataclass(frozen=True)
class Case:
    scenario: Scenario
    variant: str
    protocol: str
    seed: int
    sites: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.scenario.name}/{self.variant}/{self.protocol}"


SCENARIOS: list[Scenario] = []


def scenario(
    variants: Iterable[str] | int, protocols: str = "h1 h2", sites: str = "plain annotated gateway", delayed: bool = False, timed: bool = False
) -> Callable[[Script], Script]:
    """Registers a script, which takes all its choices from `play.random`, and none in the backend's thread.

    `variants` are names, or a number of random ones. The protocol h1 is http or https, as the seed decides. A scenario in which the
    order of events matters is `delayed`: it also runs over the link with delay. One that outlasts a timeout is `timed`: it takes seconds,
    and a starved machine can fail it.
    """
    names = tuple(map(str, range(variants)) if isinstance(variants, int) else variants)

    def register(script: Script) -> Script:
        name = script.__name__.replace("_", "-")
        SCENARIOS.append(Scenario(name, script, names, tuple(protocols.split()), tuple(sites.split()), delayed, timed))
        return script

    return register


def of_seed(seed: int, one_site: bool = False) -> Iterator[Case]:
    random = Random(seed)
    for each in SCENARIOS:
        for variant, protocol in product(each.variants, each.protocols):
            yield Case(each, variant, protocol, seed, (random.choice(each.sites),) if one_site else each.sites)
