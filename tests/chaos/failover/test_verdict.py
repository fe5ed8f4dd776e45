"""The failover test's decisions, as tables."""

import unittest

from failover.verdict import Commit, lost_commits, outage, second_writers


def history(instances: str) -> list[Commit]:
    return [Commit(number, instance, "node", instance, number, number) for number, instance in enumerate(instances)]


class Verdicts(unittest.TestCase):
    def test_an_acknowledged_commit_must_be_stored(self) -> None:
        for stored, is_lost in [("aab", False), ("aabb", False), ("aa", True), ("abb", True), ("", True)]:
            self.assertEqual(bool(lost_commits(history("aab"), dict(enumerate(stored)))), is_lost, stored)

    def test_a_replaced_instance_must_not_commit(self) -> None:
        for instances, has_two in [("aaa", False), ("aabbc", False), ("aaba", True), ("abca", True)]:
            self.assertEqual(bool(second_writers(history(instances))), has_two, instances)

    def test_an_outage_is_a_run_of_failures(self) -> None:
        for failures, seconds in [([9.0], 0), ([11.0, 12], 2), ([11.0, 12, 70], 2), ([11.0, 12, 70, 71], 3)]:
            self.assertEqual(outage(10, failures), seconds, failures)
