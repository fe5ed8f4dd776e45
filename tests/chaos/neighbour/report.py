"""The tables of a run."""

from statistics import median

from verdict import table

from neighbour.verdict import Outcome, Result, Sample

# A load's own median needs this many samples.
MIN_SAMPLES = 3


def load_table(episodes: list[Result], loads: list[str]) -> str:
    rows = [["load", "episodes", "effective", *Outcome]]
    for load in loads:
        own = [episode for episode in episodes if episode.load == load]
        counts = [len(own), sum(it.is_effective for it in own), *(sum(it.outcomes[outcome] for it in own) for outcome in Outcome)]
        rows.append([load, *map(str, counts)])
    return table(rows)


def ratio_table(alone: list[Sample], beside: list[Sample], episodes: list[Result]) -> str:
    """Times are medians, and a ratio below 1 is a slowdown. A failed operation counts with the time that it took."""
    rows = [["the other tenant", "alone, ms", "beside, ms", "ratio (aim: 0.5)", "slowest, ms", "failed", "ratio beside the worst load"]]
    for operation in sorted({it.operation for it in alone} & {it.operation for it in beside}):
        base = median(it.seconds for it in alone if it.operation == operation)
        own = [it for it in beside if it.operation == operation]
        by_load: dict[str, list[float]] = {}
        for episode in episodes:
            by_load.setdefault(episode.load, []).extend(it.seconds for it in own if episode.overlaps(it))
        ratios = [(base / median(times), load) for load, times in by_load.items() if len(times) >= MIN_SAMPLES]
        middle, slowest = median(it.seconds for it in own), max(it.seconds for it in own)
        figures = [f"{base * 1000:.1f}", f"{middle * 1000:.1f}", f"{base / middle:.2f}", f"{slowest * 1000:.1f}"]
        failed = f"{sum(bool(it.failure) for it in own)} of {len(own)}"
        rows.append([operation, *figures, failed, "{:.2f} {}".format(*min(ratios)) if ratios else "-"])
    return table(rows)
