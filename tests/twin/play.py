"""Plays a scenario on both clusters in lockstep, and compares them after every step."""

import json
import time
from dataclasses import dataclass, field
from typing import TextIO

from . import kubelet, listed
from .situations import Situation
from .steps import Step
from .view import Difference, View, compare
from .world import World

# Seconds without a change, on the clusters' clocks. Kubernetes batches the changes of a Job's pods for one second.
SETTLED, WAKE = 1.2, 3
NEVER_SETTLES = 120


@dataclass
class Play:
    subject: World
    reference: World
    log: TextIO
    patience: float  # Seconds for which a difference must last.
    steps: int = 0
    differences: list[Difference] = field(default_factory=list)
    listed: str | None = None
    renewed: float = field(default_factory=time.monotonic)

    def run(self, steps: list[Step]) -> None:
        """Ends at the first difference that is not ignored."""
        for step in steps:
            for _ in range(step.times):
                before, began = self.reference.view(), time.strftime("%T")
                ours, theirs = step.act(self.subject), step.act(self.reference)
                if ours == theirs == 0:
                    break
                self.steps += 1
                print(f"{began} {step.text} -> {theirs}", file=self.log)
                self.sleep(step.wait)
                found = self.settle(before) if ours == theirs else [Difference("Request", "result", str(ours), str(theirs))]
                view = self.reference.view()
                print("  ", *map(view.title, view.select("Pod/")), sep="  ", file=self.log)
                if found:
                    self.end(found, Situation(before, self.subject.view(), view, self.subject.cluster.changes_leader))
                    return

    def end(self, found: list[Difference], situation: Situation) -> None:
        self.listed = listed.explain(found, situation)
        self.differences = [] if self.listed else found
        print(*(f"  ! {difference}" for difference in found), sep="\n", file=self.log)
        for side, view in [("before", situation.before), ("caravel", situation.subject), ("kubernetes", situation.reference)]:
            print(side, json.dumps(view.objects), file=self.log)

    def settle(self, before: View) -> list[Difference]:
        """Waits until both are quiet and alike, or have been quiet and different for long."""
        worlds = (self.subject, self.reference)
        deadlines = {world: world.cluster.clock + NEVER_SETTLES for world in worlds}
        compared, found, is_woken = None, [], False
        while any(world.cluster.clock < deadline for world, deadline in deadlines.items()):
            self.sleep(0.4)
            quiet = min(world.quiet_for() for world in worlds)
            if quiet < SETTLED:
                continue
            situation = Situation(before, self.subject.view(), self.reference.view(), self.subject.cluster.changes_leader)
            if situation != compared:
                compared = situation
                found = [each for each in compare(situation.subject, situation.reference) if not listed.is_ignored(each, situation)]
            if not found or quiet > self.patience:
                return found
            if not is_woken and quiet > WAKE:
                self.reference.wake()  # Never the subject: what it misses must show.
                is_woken = True
        return [*found, Difference("Cluster", "settled", *(str(world.quiet_for() > self.patience) for world in worlds))]

    def sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            time.sleep(min(1, end - now))
            self.subject.cluster.check()
            self.reference.cluster.check()
            if now > self.renewed + 20:
                self.renewed = now
                for world in (self.subject, self.reference):
                    for node in world.objects("Node"):
                        if node["metadata"]["name"] not in world.silent:
                            kubelet.renew_lease(world.cluster, node)
