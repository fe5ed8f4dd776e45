"""Checks that the differences in docs/reference/autoscaling.md have the names of the scenario `scrape-listed`."""

import re
import sys
from pathlib import Path

from . import written

MANUAL = Path(__file__).parents[3] / "docs/reference/autoscaling.md"


def check_manual() -> None:
    section = MANUAL.read_text().partition("### Differences from Prometheus")[2].partition("\n## ")[0]
    if unpaired := set(re.findall(r"^\| `([a-z-]+)` \|", section, re.MULTILINE)) ^ {case.about for case in written.listed()}:
        sys.exit(f"only one of {MANUAL} and {written.__file__} has: {', '.join(sorted(unpaired))}")


if __name__ == "__main__":
    check_manual()
