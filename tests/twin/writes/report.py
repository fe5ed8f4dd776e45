"""Groups findings by their symptom, and prints each group with a reproduction."""

from collections import Counter
from dataclasses import dataclass

from .sequence import Finding

MOST_LINES, MOST_SIGNATURES, WIDTH = 6, 8, 600


@dataclass
class Group:
    findings: list[Finding]
    example: Finding
    is_repeated: bool = True

    def __str__(self) -> str:
        signatures = Counter(f"{each.kind.name} {each.writes[-1].action}" for each in self.findings).most_common()
        counts = [f"{signature} {count}" for signature, count in signatures[:MOST_SIGNATURES]]
        counts += [f"and {len(signatures) - MOST_SIGNATURES} more"] * (len(signatures) > MOST_SIGNATURES)
        word = "DIFFER" if self.is_repeated else "agree-on-replay"
        return "\n".join([f"{word} {len(self.findings)} times: {self.findings[0].symptom}", f"  in {', '.join(counts)}", describe(self.example)])


def describe(finding: Finding) -> str:
    lines = [f"  {finding.name}, on {finding.kind.url()}"]
    lines += [f"    {write} -> {code}" for write, code in zip(finding.writes, finding.codes, strict=True)]
    lines += [f"    ! {difference}"[:WIDTH] for difference in finding.differences[:MOST_LINES]]
    lines += [f"    ! and {len(finding.differences) - MOST_LINES} more"] * (len(finding.differences) > MOST_LINES)
    return "\n".join(lines)


def grouped(findings: list[Finding]) -> list[Group]:
    """The most frequent symptom comes first, and within a group the shortest sequence."""
    by_symptom: dict[str, list[Finding]] = {}
    for finding in sorted(findings, key=lambda each: (len(each.writes), len(each.differences), each.name)):
        by_symptom.setdefault(finding.symptom, []).append(finding)
    return [Group(same, same[0]) for same in sorted(by_symptom.values(), key=len, reverse=True)]


def signatures(findings: list[Finding]) -> str:
    """A table of the count, kind, verb and symptom of all findings."""
    counts = Counter(f"{each.kind.name}\t{each.writes[-1].action}\t{each.symptom}" for each in findings)
    return "".join(f"{count}\t{signature}\n" for signature, count in counts.most_common())
