"""The soak test's decisions, as tables."""

import unittest
from collections import Counter

from growth import keeps_growing
from lab import KILLED_NODE, STEADY_NODE
from verdict import judge_churn, judge_growth


class Verdicts(unittest.TestCase):
    def test_growth(self) -> None:
        for name, samples, tolerance, expected in [
            ("flat", [5] * 8, 0, False),
            ("one more in every round", list(range(8)), 0, True),
            ("one more in every tenth round", [n // 10 for n in range(40)], 0, True),
            ("a leak under larger noise", [n + 50 * (n % 2) for n in range(16)], 0, True),
            ("a leak that starts after the warm-up", [0, 0, 0, 0, 1, 2, 3, 4], 0, True),
            ("warm-up", [1, 5, 8, 9, 9, 9, 9, 9], 0, False),
            ("one step", [5, 5, 5, 5, 5, 5, 9, 9], 0, False),
            ("a cache that fills and stays full", [1, 2, 3, 4, 6, 6, 6, 6], 0, False),
            ("ever higher peaks that are cleaned up", [5, 6, 5, 7, 5, 8, 5, 9], 0, False),
            ("a sawtooth", [1, 2, 3] * 4, 0, False),
            ("shrinking", list(range(8, 0, -1)), 0, False),
            ("at the tolerance", list(range(8)), 2, False),
            ("above the tolerance", list(range(8)), 1.9, True),
        ]:
            with self.subTest(name):
                self.assertEqual(keeps_growing(samples, tolerance), expected)

    def test_too_few_samples_are_no_success(self) -> None:
        self.assertRaises(ValueError, keeps_growing, [5] * 7, 0)

    def test_measures(self) -> None:
        for host, measure, first, per_round, is_leak in [
            (STEADY_NODE, "mounts", 10, 1, True),
            (KILLED_NODE, "mounts", 10, 1, True),
            (STEADY_NODE, "descriptors", 60, 1, True),
            (STEADY_NODE, "daemon MiB", 10, 1, True),
            (STEADY_NODE, "daemon MiB", 10, 0.25, False),
            (STEADY_NODE, "daemon MiB", 100, 1, False),
            (KILLED_NODE, "daemon MiB", 10, 1, False),
            (KILLED_NODE, "helpers MiB", 10, 1, True),
        ]:
            with self.subTest(host=host, measure=measure, first=first, per_round=per_round):
                table, problems = judge_growth([{host: {measure: first + per_round * n}} for n in range(8)])
                self.assertEqual((len(problems), "LEAK" in table), (is_leak, is_leak))

    def test_a_single_leak_counts_only_for_exact_measures(self) -> None:
        for measure, series, is_leak in [
            ("cgroups", [68, 68, 68, 68, 68, 84, 84, 84], True),
            ("cgroups", [60, 60, 68, 68, 84, 84, 68, 84], False),
            ("daemon MiB", [68, 68, 68, 68, 68, 84, 84, 84], False),
        ]:
            with self.subTest(measure=measure, series=series):
                self.assertEqual(len(judge_growth([{STEADY_NODE: {measure: value}} for value in series])[1]), is_leak)

    def test_churn_must_have_happened(self) -> None:
        worked = Counter({("job", "a"): 10, ("job", "b"): 8, ("attach", "a"): 7})
        self.assertEqual(
            judge_churn(worked, ["job", "attach"], ("a", "b"), 10)[1],
            ["a: attach worked in only 7 of 10 rounds", "b: attach worked in only 0 of 10 rounds"],
        )
