"""Compares two lists of objects as kubectl prints them: every earlier object is still there, unchanged.   whole.py EARLIER LATER"""

import json
import sys
from typing import Any

from unset import without_added

Object = dict[str, Any]
# Controllers go on writing the status of these.
LIVE = {"Deployment", "ReplicaSet", "Pod", "ServiceCIDR"}


def lasting(item: Object) -> Object:
    is_aggregated = "aggregationRule" in item
    if item["kind"] in LIVE or is_aggregated:
        for name in ("status", "rules"):
            item.pop(name, None)
        for name in ("resourceVersion", "managedFields"):
            item["metadata"].pop(name, None)
    if item["kind"] == "ServiceCIDR":
        # Its controller, which is newer than the first release, protects it by one.
        item["metadata"].pop("finalizers", None)
    return item


def drop_added_settings(item: Object, now: Object) -> None:
    """Since 0.5.0, servers publish the nodes' settings on the ServiceCIDR. A value that was stored must not change."""
    key, annotations = "network.caravel.io/node-settings", now["metadata"].get("annotations", {})
    if key not in item["metadata"].get("annotations", {}):
        annotations.pop(key, None)


def read(path: str) -> dict[str, Object]:
    """By kind and name. Events and join tokens are left out: they expire."""
    with open(path, encoding="utf-8") as file:
        items = json.load(file)["items"]
    named = {f"{item['kind']} {item['metadata'].get('namespace', '')}/{item['metadata']['name']}": item for item in items}
    return {name: lasting(item) for name, item in named.items() if not name.startswith(("Event ", "Secret kube-system/join-token-"))}


def is_kept(item: Object, now: Object | None) -> bool:
    """A default role that asks for it gains the rules that a later release appends, as in Kubernetes. It loses none."""
    annotations = item["metadata"].get("annotations", {})
    if now is None or now == item or annotations.get("rbac.authorization.kubernetes.io/autoupdate") != "true":
        return now == item
    rules, grown = item.get("rules") or [], now.get("rules") or []
    written = {name: now["metadata"][name] for name in ("resourceVersion", "managedFields")}
    expected = item | {"rules": rules + grown[len(rules) :], "metadata": item["metadata"] | written}
    return len(grown) > len(rules) and now == expected


def expect_node_watches(item: Object, now: Object) -> None:
    """Since 0.7.0, this FlowSchema also matches watches. It asks for such updates by an annotation, as in Kubernetes."""
    rule = item["spec"]["rules"][0]["resourceRules"][0]
    if rule["verbs"] == ["list"]:
        rule["verbs"] = ["list", "watch"]
        item["metadata"]["generation"] += 1
        for name in ("resourceVersion", "managedFields"):
            del item["metadata"][name], now["metadata"][name]


earlier = read(sys.argv[1])
later = read(sys.argv[2])
drop_added_settings(earlier["ServiceCIDR /kubernetes"], later["ServiceCIDR /kubernetes"])
if (schema := "FlowSchema /system-node-lists") in earlier:
    expect_node_watches(earlier[schema], later[schema])
later = without_added(later, earlier)
wrong = [f"{name} was\n{item}\nand is\n{later.get(name)}" for name, item in earlier.items() if not is_kept(item, later.get(name))]
if wrong or not earlier:
    sys.exit("\n".join(wrong) or "no earlier objects")
print(f"     all {len(earlier)} objects are as they were")
