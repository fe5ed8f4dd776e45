"""Plays a sequence of writes on both servers in lockstep."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

from .. import listed
from ..cluster import Cluster
from . import compare
from .compare import Difference
from .generator import LENGTH, Generator
from .kinds import Kind
from .side import Outcome, Side
from .write import Write


@dataclass(frozen=True)
class Finding:
    """The unlisted differences that the last of the writes caused."""

    name: str
    kind: Kind
    writes: list[Write]
    codes: list[int]  # kube-apiserver's answers.
    differences: list[Difference]

    @property
    def symptom(self) -> str:
        return compare.generalized(self.differences[0])


@dataclass
class Sequence:
    name: str
    kind: Kind
    servers: tuple[Cluster, Cluster]  # Caravel and Kubernetes.
    writes: list[Write] = field(default_factory=list)
    outcomes: list[Outcome] = field(default_factory=list)  # Those of Kubernetes.
    findings: list[Finding] = field(default_factory=list)
    rules: set[str] = field(default_factory=set)

    def drawn(self) -> Iterator[Write]:
        generator = Generator(Random(self.name), self.kind)
        for _ in range(LENGTH):
            write = generator.next(self.outcomes[-1].stored if self.outcomes else None)
            yield write
            generator.record(write, self.outcomes[-1].code < 400)

    def play(self, writes: list[Write] | None = None) -> "Sequence":
        """Draws the writes if none are given. A difference is reported once, for the write after which it first appears."""
        ours, theirs = (Side(server, self.kind) for server in self.servers)
        known: set[tuple[str, str]] = set()
        try:
            for write in self.drawn() if writes is None else writes:
                existed = theirs.stored is not None
                outcome = ours.play(write)
                self.writes.append(write)
                self.outcomes.append(theirs.play(write))
                found = compare.of_write(self.kind, outcome, self.outcomes[-1])
                new = [each for each in found if (each.aspect.removeprefix("answer-"), each.path) not in known]
                unlisted = self.report(write, new)
                if self.rules & listed.ENDING:
                    break
                if found and found[0].aspect == "verdict":
                    if min(outcome.code, self.outcomes[-1].code) < 400 and not write.is_dry_run:
                        break
                    continue
                # Further writes would only show the consequences. A difference at the creation must not hide all others, though.
                if existed and any(each.aspect == "object" for each in unlisted):
                    break
                known = {(each.aspect, each.path) for each in found if each.aspect != "version"}
        finally:
            ours.remove()
            theirs.remove()
        return self

    def report(self, write: Write, differences: list[Difference]) -> list[Difference]:
        """Returns those that are not listed."""
        rules = {each: listed.explain_write(f"{self.kind.name} {write.action} {each}", self.outcomes[-1].stored or {}) for each in differences}
        self.rules.update(filter(None, rules.values()))
        if self.rules & listed.ENDING:
            return []
        if unlisted := [each for each in differences if not rules[each]]:
            self.findings.append(Finding(self.name, self.kind, list(self.writes), [outcome.code for outcome in self.outcomes], unlisted))
        return unlisted
