"""Compares the observations of both sides, and collects a scenario's result."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

from . import listed

Subject = TypeVar("Subject")
Observation = dict[str, str]  # By aspect, such as `answer`.
ATTEMPTS = 3


@dataclass
class Result:
    compared: int = 0
    listed: set[str] = field(default_factory=set)
    unlisted: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)

    def compare(self, subjects: Sequence[Subject], observe: Callable[[Sequence[Subject], int], Sequence[Sequence[Observation]]]) -> None:
        """`observe` gets the attempt's number, and returns each side's observations. A difference that is not listed must repeat."""
        self.compared += len(subjects)
        for attempt in range(ATTEMPTS):
            time.sleep(attempt)
            failed: dict[int, list[str]] = {}
            for index, (subject, ours, theirs) in enumerate(zip(subjects, *observe(subjects, attempt), strict=True)):
                if ours == theirs:
                    self.log.append(f"= {subject}: {ours}")
                for aspect in (aspect for aspect in ours if ours[aspect] != theirs[aspect]):
                    difference = f"{subject} {aspect}: {ours[aspect] or '-'} <> {theirs[aspect] or '-'}"
                    rule = listed.explain(difference)
                    self.log.append(f"{rule or '!'} {difference}")
                    if rule:
                        self.listed.add(rule)
                    else:
                        failed.setdefault(index, []).append(difference)
            subjects = [subjects[index] for index in failed]
            if not subjects:
                return
        self.unlisted += [difference for differences in failed.values() for difference in differences]


Play = Callable[[Random], Result]


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.1)
