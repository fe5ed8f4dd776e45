"""What may change in any object's metadata, also while it is being deleted."""

from typing import Any

from ..pod_samples import PLAIN
from ..write import Write
from .story import Story, cases

LATE = "2021-01-01T00:00:00Z"


def change(**fields: Any) -> Write:
    return Write("merge", {"metadata": fields}, manager="two")


CREATED = {"metadata": {"generateName": "x", "finalizers": ["twin.test/a", "twin.test/b"]}}
CHANGES = [
    change(generateName=None), change(generateName="y"), change(uid=None), change(uid="a"), change(creationTimestamp=LATE), change(creationTimestamp=None),
    change(generation=5), change(deletionTimestamp=LATE), change(deletionTimestamp=None), change(deletionGracePeriodSeconds=5),
    change(deletionGracePeriodSeconds=None), change(selfLink="a"), change(namespace=None), change(namespace="default"), change(name="y"),
    change(resourceVersion=None), change(resourceVersion="0"), change(managedFields=[]), change(managedFields=[{}]), change(labels={}),
    change(finalizers=["twin.test/b", "twin.test/a"]), change(finalizers=["twin.test/c"]), change(finalizers=None),
    change(finalizers=["orphan", "foregroundDeletion"]), Write("delete", {"propagationPolicy": "Orphan"}),
]
STORIES: dict[str, Story] = {}
for kind in ("configmap", "widget"):
    STORIES |= cases(f"metadata-{kind}", kind, CREATED, CHANGES) | cases(f"deleted-{kind}", kind, CREATED, CHANGES, (Write("delete", {}),))

BOUND = {"metadata": {"finalizers": ["orphan", "twin.test/a"]}, "spec": PLAIN | {"nodeName": "a"}}
AGAIN = [Write("delete", options) for options in ({"gracePeriodSeconds": 300}, {"gracePeriodSeconds": 0}, {"propagationPolicy": "Orphan"})]
STORIES |= cases("deleted-pod", "pod", BOUND, AGAIN, (Write("delete", {"gracePeriodSeconds": 600}),))
STORIES |= cases("unbound-pod", "pod", {"spec": PLAIN}, [Write("delete", {})])
STORIES |= cases("finalized-namespace", "namespace", {}, [Write("delete", {})], (Write("replace", {"spec": {}}, "finalize"),))
