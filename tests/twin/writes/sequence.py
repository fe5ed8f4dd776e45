"""Plays a sequence of writes on both servers in lockstep."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from random import Random

from .. import listed
from ..cluster import Cluster
from . import accidents, compare
from .accidents import Step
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
                step = Step(self.kind, write, theirs.stored, ours.play(write), theirs.play(write))
                if accidents.awaits_collector(self.kind, theirs.stored) and not ours.stored and step.ours.code < 400:
                    step = replace(step, ours=replace(step.ours, stored=step.ours.answer))  # The collector was faster than the read.
                self.writes.append(write)
                self.outcomes.append(step.theirs)
                found = compare.of_write(self.kind, step.ours, step.theirs)
                unlisted, has_diverged = self.report(step, [each for each in found if (each.aspect.removeprefix("answer-"), each.path) not in known])
                if has_diverged or accidents.has_repeated_manager(theirs.stored) or accidents.awaits_collector(self.kind, theirs.stored):
                    break
                if found and found[0].aspect == "verdict":
                    if min(step.ours.code, step.theirs.code) < 400 and not write.is_dry_run:
                        break
                    continue
                # Further writes would only show the consequences. A difference at the creation must not hide all others, though.
                if step.old and any(each.aspect == "object" for each in unlisted):
                    break
                known = {(each.aspect, each.path) for each in found if each.aspect != "version"}
        finally:
            ours.remove()
            theirs.remove()
        return self

    def report(self, step: Step, differences: list[Difference]) -> tuple[list[Difference], bool]:
        """Returns those that are not listed, and whether a listed one would make later writes differ too."""
        prefix = f"{self.kind.name} {step.write.action}"
        stored = (step.new(step.theirs) if step.theirs.code < 400 else step.theirs.stored) or {}
        rules = {each: listed.explain_write(f"{prefix} {each}", stored) or accidents.explain(step, each) for each in differences}
        self.rules.update(filter(None, rules.values()))
        if self.rules & listed.ENDING:
            return [], True
        if unlisted := [each for each in differences if not rules[each]]:
            self.findings.append(Finding(self.name, self.kind, list(self.writes), [outcome.code for outcome in self.outcomes], unlisted))
        return unlisted, any(each.aspect == "ownership" and rule not in (None, "storage-version") for each, rule in rules.items())
