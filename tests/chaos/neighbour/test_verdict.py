"""The noisy neighbour test's decisions, as tables."""

import unittest
from collections import Counter
from dataclasses import replace

from neighbour.generator import Plan
from neighbour.report import ratio_table
from neighbour.verdict import Outcome, Result, Sample, State, classify, judge_loads, judge_operations, judge_state


def episode(*outcomes: Outcome, incomplete: str = "", problem: str = "") -> Result:
    return Result("lists", 10, 20, outcomes=Counter(outcomes), incomplete=incomplete, problems=[problem] if problem else [])


class Verdicts(unittest.TestCase):
    def test_only_a_limit_or_a_named_guard_is_a_refusal(self) -> None:
        for status, message, guard, expected in [
            (201, "", "", Outcome.ACCEPTED),
            (429, "", "", Outcome.REFUSED),
            (413, "", "", Outcome.REFUSED),
            (422, "spec.ports: Too many: 3000", "", Outcome.REFUSED),
            (422, "spec.externalIPs[0]: Forbidden", "externalIPs", Outcome.REFUSED),
            (422, "spec.externalIPs[0]: Forbidden", "", Outcome.INVALID),
            (422, "resources.limits: Invalid value", "", Outcome.INVALID),
            (403, 'violates PodSecurity "restricted:latest"', "", Outcome.INVALID),
            (401, "Unauthorized", "", Outcome.INVALID),
            (404, "not found", "not found", Outcome.INVALID),
            (500, "too many open files", "", Outcome.INVALID),
            (504, "", "", Outcome.UNANSWERED),
        ]:
            with self.subTest(status=status, message=message):
                self.assertEqual(classify(status, message, guard), expected)

    def test_the_cluster_must_not_change(self) -> None:
        before = State({"node-1 dns": 7}, {"node-1": 0}, {"server-1": 2}, {"node-1": ("True", "10:00")})
        for now, expected in [
            (before, []),
            (replace(before, terms={}, ready={}), []),
            (replace(before, processes={}), ["node-1 dns exited or was restarted"]),
            (replace(before, processes={"node-1 dns": 8}), ["node-1 dns exited or was restarted"]),
            (replace(before, oom_kills={"node-1": 1}), ["node-1 reached its memory cap, and a process was killed"]),
            (replace(before, terms={"server-1": 3}), ["an election began term 3"]),
            (replace(before, ready={"node-1": ("Unknown", "10:00")}), ["node-1 was NotReady"]),
            (replace(before, ready={"node-1": ("True", "10:05")}), ["node-1 was NotReady"]),
        ]:
            with self.subTest(now):
                self.assertEqual(judge_state(before, now), expected)

    def test_operations_must_run_and_succeed_however_slowly(self) -> None:
        slow = Sample("logs", 0, 25)
        for samples, expected in [
            ([slow], []),
            ([], ["logs never ran"]),
            ([slow, Sample("logs", 9, 2, "429")], ["logs failed 1 of 2 times, first beside lists: 429"]),
            ([Sample("logs", 21, 1, "429")], ["logs failed 1 of 1 times, first beside no load: 429"]),
        ]:
            with self.subTest(samples):
                self.assertEqual(judge_operations(samples, [episode()], ["logs"]), expected)

    def test_every_load_must_happen(self) -> None:
        accepted, unanswered = episode(Outcome.ACCEPTED), episode(Outcome.UNANSWERED)
        for episodes, expected in [
            ([accepted], []),
            ([episode(Outcome.REFUSED)], []),
            ([accepted, unanswered], []),
            ([], ["lists took effect in only 0 of 0 episodes"]),
            ([accepted, unanswered, episode()], ["lists took effect in only 1 of 3 episodes"]),
            ([episode(Outcome.ACCEPTED, incomplete="no pod")], ["lists took effect in only 0 of 1 episodes: no pod"]),
            ([accepted, episode(Outcome.ACCEPTED, Outcome.INVALID, problem="404")], ["lists: 404"]),
        ]:
            with self.subTest(episodes):
                self.assertEqual(judge_loads(episodes, ["lists"]), expected)

    def test_a_seed_gives_one_order_with_every_load_in_each_lap(self) -> None:
        def order(seed: int) -> list[tuple[str, int]]:
            return [Plan(seed, list("abcdef"), 0, 1, 0).episode(index) for index in range(12)]

        self.assertEqual(order(1), order(1))
        self.assertNotEqual(order(1), order(2))
        self.assertCountEqual(order(1), [(load, lap) for load in "abcdef" for lap in (0, 1)])

    def test_the_worst_load_is_not_hidden_by_the_median(self) -> None:
        beside = [Sample("logs", began, 3 if 10 <= began <= 20 else 1) for began in (0, 1, 2, 3, 10, 11, 12)]
        row = ratio_table([Sample("logs", 0, 1)], beside, [episode()]).splitlines()[1]
        self.assertEqual(" ".join(row.split()), "logs 1000.0 1000.0 1.00 3000.0 0 of 7 0.33 lists")
