"""Lets years pass for a lab of its own. CARAVEL is the program, dynamically linked, and IMAGES the directory with the test images."""

import argparse
import os
import random
import sys
from pathlib import Path

from own_lab import run_in_own_lab

from years.events import EVENTS
from years.plan import plan
from years.run import run


def main() -> int:
    parser = argparse.ArgumentParser(prog="years", description=__doc__, epilog=f"events: {', '.join(EVENTS)}")
    parser.add_argument("years", type=int, help="ten or more have every event, and fewer those that fit")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="repeats a run's plan")
    parser.add_argument("--only", nargs="+", choices=EVENTS, metavar="EVENT", help="these events, even if they take longer")
    parser.add_argument("--without", nargs="+", choices=EVENTS, metavar="EVENT", default=[])
    options = parser.parse_args()
    if not 1 <= options.years <= 50 or not {"CARAVEL", "IMAGES"} <= os.environ.keys():
        parser.error("give 1 to 50 years, and set CARAVEL and IMAGES")
    rng = random.Random(options.seed)
    events = {name: EVENTS[name].days for name in options.only or EVENTS if name not in options.without}
    episodes = plan(rng, options.years, events, all_events=bool(options.only) or options.years >= 10)
    print(f"seed {options.seed}")
    images = Path(os.environ["IMAGES"])
    return run_in_own_lab("years", lambda lab: run(lab, images, options.years, episodes, rng), "they passed without a manual step")


if __name__ == "__main__":
    sys.exit(main())
