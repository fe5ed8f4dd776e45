"""Decides whether a series of samples keeps growing."""

from collections.abc import Sequence

MIN_SAMPLES = 8


def floors(samples: Sequence[float]) -> tuple[float, float, float]:
    """The minimum of each of the last three quarters. The first quarter is warm-up.

    Unfinished cleanup and idle pools only ever add to a sample. A leak raises the minimum too.
    """
    count = len(samples)
    if count < MIN_SAMPLES:
        raise ValueError(f"{count} samples are too few, {MIN_SAMPLES} are needed")
    second, third, fourth = (min(samples[count * part // 4 : count * (part + 1) // 4]) for part in (1, 2, 3))
    return second, third, fourth


def keeps_growing(samples: Sequence[float], tolerance: float) -> bool:
    """True if the minimum rose from each quarter to the next, by more than `tolerance` both times."""
    second, third, fourth = floors(samples)
    return third - second > tolerance and fourth - third > tolerance


def has_risen(samples: Sequence[float]) -> bool:
    """True if the last quarter never got back to the minimum of the second. This finds a leak that happened only once."""
    second, _, fourth = floors(samples)
    return fourth > second
