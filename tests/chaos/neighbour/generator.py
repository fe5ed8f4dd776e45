"""Runs the loads in a seeded order, in processes of their own, so that they do not delay the other tenant's client."""

import multiprocessing
import os
import queue
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from api import INTERRUPTED, Failure

from neighbour.cluster import Cluster
from neighbour.episode import Episode
from neighbour.tenant import Tenant
from neighbour.verdict import Result


@dataclass(frozen=True)
class Plan:
    seed: int
    loads: list[str]
    seconds: float
    parallel: int
    hold: float

    def episode(self, index: int) -> tuple[str, int]:
        """Its load and lap. A lap has every load once, in an order of its own."""
        lap, position = divmod(index, len(self.loads))
        return random.Random(f"{self.seed}/{lap}").sample(self.loads, len(self.loads))[position], lap


def describe(result: Result, start: float) -> str:
    choices = " ".join(f"{what}={value}" for what, value in result.choices.items())
    outcomes = [f"{count} {outcome}" for outcome, count in result.outcomes.items()]
    notes = ", ".join(filter(None, [*outcomes, result.incomplete, *result.problems]))
    return f"{result.began - start:.0f} to {result.ended - start:.0f} s: {result.load} {choices}: {notes}"


@contextmanager
def generate(plan: Plan, cluster: Cluster, tenant: Tenant, other: Tenant) -> Iterator[Iterator[Result]]:
    """Yields the results as they come. They end when the time is up and every load has run."""
    context, start, parent = multiprocessing.get_context("fork"), time.monotonic(), os.getpid()
    next_index, locks = context.Value("i", 0), {load: context.Lock() for load in plan.loads}
    finished: multiprocessing.Queue[Result] = context.Queue()

    def work() -> None:
        os.nice(10)
        while not INTERRUPTED.is_set() and os.getppid() == parent:
            with next_index.get_lock():
                index = next_index.value
                next_index.value += 1
            load, lap = plan.episode(index)
            if lap > 0 and time.monotonic() - start > plan.seconds:
                return
            with locks[load]:
                finished.put(Episode(load, plan.seed, lap, plan.hold, cluster, tenant, other).run())

    def results() -> Iterator[Result]:
        while not INTERRUPTED.is_set() and (any(worker.is_alive() for worker in workers) or not finished.empty()):
            if any(worker.exitcode for worker in workers):
                break
            try:
                result = finished.get(timeout=1)
            except queue.Empty:
                continue
            print(describe(result, start))
            yield result
        if any(worker.exitcode for worker in workers):
            raise Failure("a load crashed")

    workers = [context.Process(target=work) for _ in range(min(plan.parallel, len(plan.loads)))]
    for worker in workers:
        worker.start()
    try:
        yield results()
    finally:
        for worker in workers:
            worker.kill()
            worker.join()
