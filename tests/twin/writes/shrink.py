"""Shortens a finding until no write, option or field can be left out without losing its symptom."""

from collections.abc import Iterator
from dataclasses import replace

from ..cluster import Cluster
from .document import Edit, edited, walk
from .sequence import Finding, Sequence
from .write import Write

MOST_PLAYS = 150


def simpler(write: Write) -> Iterator[Write]:
    plain = [replace(write, is_protobuf=False), replace(write, is_forced=False), replace(write, is_dry_run=False), replace(write, api_version="")]
    yield from (each for each in plain if each != write)
    for path, _ in walk(write.body):
        is_part_of_operation = isinstance(write.body, list) and len(path) == 2
        if path and not is_part_of_operation:
            yield replace(write, body=edited(write.body, Edit("remove", path)))


def shrink(finding: Finding, servers: tuple[Cluster, Cluster]) -> Finding | None:
    """Returns None if the symptom does not appear again."""
    plays = 0

    def attempt(writes: list[Write]) -> bool:
        nonlocal finding, plays
        plays += 1
        findings = Sequence(finding.name, finding.kind, servers).play(writes).findings
        same = [each for each in findings if each.symptom == finding.symptom and len(each.writes) == len(writes)]
        finding = same[0] if same else finding
        return bool(same)

    if not attempt(finding.writes):
        return None
    *earlier, last = finding.writes
    accepted = [write for write, code in zip(earlier, finding.codes, strict=False) if code < 400 and not write.is_dry_run]
    if not (attempt([last]) or attempt([*accepted[:1], last])):
        attempt([*accepted, last])
        for index in reversed(range(len(finding.writes) - 1)):
            attempt(finding.writes[:index] + finding.writes[index + 1 :])
    for index in reversed(range(len(finding.writes))):
        tried = 0
        while plays < MOST_PLAYS and tried < len(candidates := list(simpler(finding.writes[index]))):
            tried += not attempt([*finding.writes[:index], candidates[tried], *finding.writes[index + 1 :]])
    return finding
