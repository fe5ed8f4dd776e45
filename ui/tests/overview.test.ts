import assert from "node:assert/strict";
import { test } from "node:test";
import { type DoctorFinding, type Finding, furtherProblems, verdictOf } from "../src/overview/finding";

test("each of doctor's problems needs attention, once", () => {
  const findings = [
    { about: { kind: "Node", name: "a" } },
    { about: { kind: "Secret", namespace: "n", name: "tls" } },
  ] as Finding[];
  for (const [severity, code, subject, expected] of [
    ["problem", "node-not-ready", "a", 0],
    ["problem", "node-not-ready", "b", 1],
    ["problem", "clock-skew", "a", 1],
    ["problem", "site-certificate", "n/tls", 0],
    ["notice", "no-backup", "", 0],
  ] as const) {
    const finding: DoctorFinding = { severity, code, subject, message: "", remedy: "" };
    assert.equal(furtherProblems([finding], findings).length, expected, `${code} ${subject}`);
  }
});

test("all is clear only if everything was checked and is as desired", () => {
  assert.equal(verdictOf({ incomplete: [], inProgress: 0 }), "All clear");
  assert.equal(verdictOf({ incomplete: [], inProgress: 1 }), "In progress");
  assert.equal(verdictOf({ incomplete: ["too many objects"], inProgress: 0 }), "Incomplete");
});
