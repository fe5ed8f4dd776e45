"""Loads that make one scheduling attempt expensive."""

from api import Object

from neighbour import objects
from neighbour.cluster import DEVICE_CLASS
from neighbour.episode import Episode, load


def was_attempted(pod: Object) -> bool:
    return any(condition["type"] == "PodScheduled" for condition in pod["status"].get("conditions", []))


def schedule(it: Episode, **fields: object) -> None:
    names = [f"{it.name}-{index}" for index in range(it.size("pods", 1, 8))]
    if accepted := [name for name in names if it.create(objects.pod(name, None, **fields))]:
        it.expect("a scheduling attempt", it.tenant.path("Pod", accepted[0]), was_attempted)
        it.hold()


@load
def claim_selectors(it: Episode) -> None:
    """Every regular expression is short, distinct and costly to compile. The last selector of each alternative is false."""
    repetition, selectors = it.size("repetition", 100, 250), 32

    def selector(alternative: int, index: int) -> Object:
        matches = [rf'device.driver.matches(r"^\pL{{{repetition}}}{it.name}-{alternative}-{index}-{n}")' for n in range(3)]
        return {"cel": {"expression": " || ".join([*matches, "true" if index + 1 < selectors else "false"])}}

    alternatives = [
        {"name": f"a{alternative}", "deviceClassName": DEVICE_CLASS, "selectors": [selector(alternative, index) for index in range(selectors)]}
        for alternative in range(it.size("alternatives", 2, 8))
    ]
    claim = objects.manifest("ResourceClaim", it.name, spec={"devices": {"requests": [{"name": "card", "firstAvailable": alternatives}]}})
    # The pods are deleted first, in case they hold the claim.
    it.kinds["Pod"] = None
    if it.create(claim):
        schedule(it, resourceClaims=[{"name": "card", "resourceClaimName": it.name}])


@load
def affinity_terms(it: Episode) -> None:
    """The terms select pods of every namespace, and no index serves them. They only prefer, so they keep nobody off a node."""

    def term(index: int) -> Object:
        selector = {"matchExpressions": [{"key": f"key-{index}", "operator": "NotIn", "values": ["value"]}]}
        return {"weight": 1, "podAffinityTerm": {"labelSelector": selector, "namespaceSelector": {}, "topologyKey": "kubernetes.io/hostname"}}

    terms = {"preferredDuringSchedulingIgnoredDuringExecution": [term(index) for index in range(it.size("terms", 500, 2500))]}
    schedule(it, affinity={"podAffinity": terms, "podAntiAffinity": terms})
