"""The decisions of the test of years, as tables."""

import random
import unittest

from years.events import EVENTS
from years.plan import LONGEST, plan
from years.verdict import Container, judge_events, judge_growth, judge_restarts, judge_writes

DAYS = {name: event.days for name, event in EVENTS.items()}


class Verdicts(unittest.TestCase):
    def test_ten_years_have_every_event_and_outlive_the_first_ca(self) -> None:
        for seed in range(200):
            episodes = plan(random.Random(seed), 10, DAYS, all_events=True)
            self.assertEqual(sorted(it.event for it in episodes if it.event), sorted(DAYS))
            self.assertGreater(sum(sum(it.steps) for it in episodes), 3653)
            for episode in episodes:
                self.assertLess(sum(episode.steps[:-1]), DAYS.get(episode.event, 1))
                self.assertGreaterEqual(sum(episode.steps), DAYS.get(episode.event, 1))
                self.assertLess(max(episode.steps), 182)

    def test_a_short_run_keeps_to_its_years_and_its_seed(self) -> None:
        for seed in range(200):
            episodes, again = (plan(random.Random(seed), 2, DAYS, all_events=False) for _ in range(2))
            self.assertEqual(episodes, again)
            self.assertIn(sum(sum(it.steps) for it in episodes), range(730, 760 + LONGEST))

    def test_restarts(self) -> None:
        for name, after, expected in [
            ("still running", Container("a", 1, 1), 0),
            ("after a reboot", Container("b", 2, 2), 0),
            ("without a reboot", Container("b", 2, 1), 1),
            ("replaced by a new pod", Container("b", 0, 1), 1),
            ("twice after one reboot", Container("c", 3, 2), 1),
        ]:
            self.assertEqual(len(judge_restarts("node", [Container("a", 1, 1), after])), expected, name)

    def test_writes(self) -> None:
        for name, attempts, acknowledged, stored, expected in [
            ("all stored", 2, "12", "12", ""),
            ("one stored without an acknowledgement", 4, "123", "1234", ""),
            ("one lost", 2, "12", "1", "b has lost 1 acknowledged writes, such as 2"),
            ("most refused", 9, "12", "12", "only 2 of 9 writes were acknowledged"),
            ("no load", 0, "", "", "only 0 of 0 writes were acknowledged"),
        ]:
            problems = judge_writes(attempts, list(acknowledged), {"a": set(acknowledged), "b": set(stored)})
            self.assertEqual("".join(problems), expected, name)

    def test_events(self) -> None:
        self.assertEqual(judge_events(["a", "b"], {"a"}), ["b was planned and did not happen"])

    def test_growth(self) -> None:
        for name, measure, values, expected in [
            ("flat", "mounts", [5] * 12, 0),
            ("one more in every step", "mounts", range(12), 1),
            ("within the tolerance", "daemon MiB", range(12), 0),
            ("one step, as at an upgrade", "disk MiB", [50] * 6 + [500] * 6, 0),
            ("too few samples", "mounts", range(7), 0),
        ]:
            _, problems = judge_growth({"host": [{measure: value} for value in values]})
            self.assertEqual(len(problems), expected, name)
