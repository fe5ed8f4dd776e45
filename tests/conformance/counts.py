"""counts.py REPORT.json SPECS.tsv: counts the specs of a Ginkgo report, and writes a row for each that was selected.

Exits with 0 only if at least one spec ran and all of them passed.
"""

import collections
import json
import sys

# Some specs log one of these when their setup fails, and return. Ginkgo reports them as passed.
GAVE_UP = ("Unexpected error while creating CustomResourceDefinition", "failed to setup watch on newly created ServiceAccount")


def gave_up(spec):
    """The line with which the spec gave up: one that no further step of its body follows."""
    printed = spec.get("CapturedStdOutErr", "")
    logged = spec.get("CapturedGinkgoWriterOutput", "").encode()
    events = spec.get("SpecEvents", [])
    body_end = next((i for i, e in enumerate(events) if e["SpecEventType"] == "Node (End)" and e.get("NodeType") == "It"), len(events))
    last_step = max((e["TimelineLocation"].get("Offset", 0) for e in events[:body_end] if e["SpecEventType"] == "By"), default=0)
    lines = (logged[last_step:].decode(errors="replace") + printed).splitlines()
    return next((line for line in reversed(lines) if any(text in line for text in GAVE_UP)), None)


def verdict(spec):
    """The result and its reason; no result for a spec that was not selected."""
    state, reason = spec["State"], spec.get("Failure", {}).get("Message", "")
    if state == "passed":
        line = gave_up(spec)
        return ("returned early", line) if line else ("passed", "")
    if state in ("skipped", "pending"):
        return ("skipped" if reason else None), reason
    return "failed", reason


def main(report_path, table_path):
    with open(report_path, encoding="utf-8") as file:
        (report,) = json.load(file)
    counts, problems = collections.Counter(), report.get("SpecialSuiteFailureReasons") or []
    with open(table_path, "w", encoding="utf-8") as table:
        for spec in report["SpecReports"] or []:
            result, reason = verdict(spec)
            reason = " ".join(reason.split())[:400]
            if spec["LeafNodeType"] != "It":
                problems += [f"{spec['LeafNodeType']}: {reason}"] if result == "failed" else []
            elif result:
                name = " ".join(" ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]]).split())
                counts[result] += 1
                print(result, round(spec["RunTime"] / 1e9), name, reason, sep="\t", file=table)
                if result != "passed":
                    print(f"{result}: {name}\n    {reason}")
    selected = report["PreRunStats"]["SpecsThatWillRun"]
    counts["not run"] = max(0, selected - counts.total())
    for problem in problems:
        print(f"suite: {problem}")
    print(f"{selected} specs: " + ", ".join(f"{counts[r]} {r}" for r in ("passed", "failed", "returned early", "skipped", "not run")))
    return 0 if counts["passed"] == selected > 0 and not problems else 1


sys.exit(main(*sys.argv[1:]))
