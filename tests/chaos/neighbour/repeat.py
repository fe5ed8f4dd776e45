"""Repeats functions in threads of their own while a block runs."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(steps: dict[Callable[[], None], float]) -> Iterator[None]:
    """Each step runs at least once, with that many seconds between its runs. Its exception is raised after the block."""
    done = threading.Event()

    def repeat(step: Callable[[], None], pause: float) -> None:
        step()
        while not done.wait(pause):
            step()

    with ThreadPoolExecutor(len(steps)) as pool:
        threads = [pool.submit(repeat, step, pause) for step, pause in steps.items()]
        try:
            yield
        finally:
            done.set()
    for thread in threads:
        thread.result()
