"""Turns a pod, its events and its output into observations: keys with values from which everything that varies is removed."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ..cluster import Json

Observations = dict[str, str]

ENDED = r"^(Succeeded|Failed)(?!.*\+PodReadyToStart)"  # The kubelet reports the end of the sandbox after that of the pod.
VARYING = [
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d\.\d{9}(Z|[+-]\d\d:\d\d)", "NANOTIME"),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(Z| \+0000 UTC)", "TIME"),
    (r"\.\.\d{4}(_\d\d){5}\.\d+", "..STAMP"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"(containerd|caravel)://", "RUNTIME://"),
    (r"(?<!sha256:)\b[0-9a-f]{64}\b", "ID"),
    (r"kube-api-access-\w{5}", "kube-api-access"),
    (r"\b10\.42\.\d+\.\d+", "POD-IP"),
    (r"\b10\.43\.(?!0\.10?\b)\d+\.\d+", "SERVICE-IP"),
    (r"\b(back-off) \d\w+", r"\1 DELAY"),
    (r" in [\d.]+m?s \([\d.]+m?s including waiting\)", " in DURATION"),
    (r"/\S*/containerd-mount\d+", "MOUNT"),
    (r"(?<=IP:)[3-6]\d{4}\b", "PORT"),
]


def normal(text: str, placeholders: dict[str, str]) -> str:
    for placeholder, value in placeholders.items():
        text = text.replace(value, placeholder.strip("%"))
    for pattern, placeholder in VARYING:
        text = re.sub(pattern, placeholder, text)
    # The kubelet writes the options of resolv.conf in a random order.
    return re.sub(r"(?<=\|options )[^|]*", lambda options: " ".join(sorted(options[0].split())), text)


def statuses(pod: Json) -> list[Json]:
    return [status for kind in ("initContainer", "container", "ephemeralContainer") for status in pod["status"].get(f"{kind}Statuses", [])]


def summary(pod: Json) -> str:
    """The text that a step `wait` searches, such as `Running +Ready -PodResizePending c=running/0`."""
    words = [pod["status"]["phase"]]
    words += [("+" if condition["status"] == "True" else "-") + condition["type"] for condition in pod["status"].get("conditions", [])]
    for status in statuses(pod):
        for state, details in status.get("state", {}).items():
            words.append(f"{status['name']}={details.get('reason', state)}/{status['restartCount']}")
    return " ".join(words)


def flatten(key: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, list) and value and all(isinstance(item, dict) and item.keys() & {"name", "type"} for item in value):
        value = {item.get("type") or item["name"]: item for item in value}
    if isinstance(value, dict) and value:
        for member, inner in value.items():
            yield from flatten(f"{key}/{member}", inner)
    else:
        yield key, value if isinstance(value, str) else json.dumps(value, sort_keys=True)


def of_output(key: str, text: str) -> Observations:
    """Each line `@KEY VALUE` is an observation, and so is the rest."""
    seen = {key: ""}
    for line in re.split(r"(?<=\n)", text):
        if line.startswith("@"):
            fact, _, value = line[1:].rstrip("\r\n").partition(" ")
            seen[f"{key}/{fact}"] = value.strip(" ")
        else:
            seen[key] += line
    return seen


def of_events(events: list[Json], placeholders: dict[str, str]) -> Observations:
    messages = defaultdict(set)
    for event in events:
        key = f"event/{event['type']}/{event['reason']}/{event['involvedObject'].get('fieldPath', 'pod')}"
        messages[key].add(normal(event.get("message", ""), placeholders))
    return {key: " || ".join(sorted(texts)) for key, texts in messages.items()}
