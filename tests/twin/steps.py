"""What a user, a pod or a node can do. A step selects its target by a pattern for titles (view.py) and a number among the matches."""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from . import kubelet
from .cluster import PROTECTED, Json, Samples
from .world import World


@dataclass(frozen=True)
class Step:
    text: str
    act: Callable[[World], int]  # The result is compared too; 0 means that there was nothing to do.
    wait: float = 0  # Seconds for the timers that the step starts.
    times: int = 1  # Repeated while there is something to do.

    def waiting(self, seconds: float) -> "Step":
        return replace(self, text=f"{self.text}, wait {seconds} s", wait=seconds)

    def __add__(self, other: "Step") -> "Step":
        """Both, without settling in between."""

        def both(world: World) -> int:
            first = self.act(world)
            time.sleep(self.wait)
            return max(first, other.act(world))

        return Step(f"{self.text}; {other.text}", both, other.wait)


def await_new_leader(world: World) -> int:
    """Returns at once on a cluster whose leader does not change."""
    changes = world.cluster.leader_changes
    while world.cluster.changes_leader and world.cluster.leader_changes == changes:
        world.cluster.check()
        time.sleep(0.5)
    return 1


def keep_one_pending(world: World) -> int:
    """Several pending pods would race for room, each after its own back-off."""
    return max(map(world.delete, world.view().select(r"Pod/.*\]$")[1:]), default=0)


ONE_PENDING = Step("delete all unscheduled pods but the first", keep_one_pending)
NEW_LEADER = Step("the leader changes", await_new_leader)
TICK = Step("kubelets sync once", kubelet.sync)
TICK_FRESH = Step("kubelets sync once, with pods ready since now", lambda world: kubelet.sync(world, ago=0))
FINISH = Step("kubelets sync until done", kubelet.sync, times=8)
REST = Step("rest, for what comes late", lambda _: 1, wait=3)
RUNNING = r"Pod/\S+ \[[^]]*Running"


def nest(field: str, value: object) -> Json:
    first, _, rest = field.partition(".")
    return {first: nest(rest, value) if rest else value}


def on(pattern: str, pick: int, text: str, act: Callable[[World, Json], int]) -> Step:
    def run(world: World) -> int:
        found = world.view().select(pattern)
        return act(world, found[pick % len(found)]) if found else 0

    return Step(f"{pattern} #{pick}: {text}", run)


def create(*objects: Json) -> Step:
    return Step(f"create {' '.join(map(json.dumps, objects))}", lambda world: max(map(world.create, objects)))


def edit(pattern: str, field: str, value: object, pick: int = 0) -> Step:
    subresource = "status" if field.startswith("status") else ""
    return on(pattern, pick, f"{field} = {json.dumps(value)}", lambda world, it: world.patch(it, nest(field, value), subresource))


def set_image(pattern: str, image: str) -> Step:
    body = nest("spec.template.spec.containers", [{"name": "main", "image": image}])
    return on(pattern, 0, f"set image {image}", lambda world, it: world.patch(it, body, patch="strategic-merge"))


def delete(pattern: str, pick: int = 0, policy: str = "Background", **options: object) -> Step:
    return on(pattern, pick, f"delete {policy} {options or ''}", lambda world, it: world.delete(it, propagationPolicy=policy, **options))


def evict(pattern: str, pick: int = 0) -> Step:
    def act(world: World, pod: Json) -> int:
        name = pod["metadata"]["name"]
        return world.write("POST", "Pod", f"{name}/eviction", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})

    return on(pattern, pick, "evict", act)


def hold(pattern: str, pick: int = 0, held: bool = True) -> Step:
    body = nest("metadata.finalizers" if held else "metadata.$deleteFromPrimitiveList/finalizers", ["twin.test/hold"])
    return on(pattern, pick, f"finalizer {held}", lambda world, it: world.patch(it, body, patch="strategic-merge"))


def protect(pattern: str) -> Step:
    return edit(pattern, f"metadata.labels.{PROTECTED}", "twin")


def own(pattern: str, owner: str, pick: int = 0, **flags: bool) -> Step:
    def act(world: World, it: Json) -> int:
        owners = [
            {"apiVersion": o["apiVersion"], "kind": o["kind"], "name": o["metadata"]["name"], "uid": o["metadata"]["uid"]} | flags
            for o in world.view().select(owner)
        ]
        return world.patch(it, nest("metadata.ownerReferences", owners), patch="strategic-merge") if owners else 0

    return on(pattern, pick, f"add owner {owner} {flags}", act)


def ready(holds: bool, pick: int = 0, restarts: int = 0) -> Step:
    return on(RUNNING, pick, f"ready {holds}, {restarts} restarts", lambda world, pod: kubelet.report(world, pod, holds, restarts=restarts))


def end(exit_code: int, pick: int = 0, pattern: str = RUNNING) -> Step:
    return on(pattern, pick, f"exit {exit_code}", lambda world, pod: kubelet.report(world, pod, exit_code=exit_code))


def scrape(values: list[int | None], series: list[int]) -> Step:
    """Gives the running pods these samples, in order. A pod that starts later has none."""

    def act(world: World) -> int:
        pods = zip(world.view().select(RUNNING), values, strict=False)
        world.mirror.samples = Samples({pod["metadata"]["name"]: value for pod, value in pods if value is not None}, series)
        world.mirror.changed = world.cluster.clock
        return 200

    return Step(f"samples of pods {values}, other series {series}", act)


def taint(pick: int, *taints: str) -> Step:
    """Replaces a node's taints, each `key:effect`, but keeps those that follow from its state."""

    def act(world: World, node: Json) -> int:
        kept = [it for it in node["spec"].get("taints", []) if it.get("value") != "user"]
        added = [{"key": it.split(":")[0], "value": "user", "effect": it.split(":")[1]} for it in taints]
        return world.patch(node, nest("spec.taints", kept + added))

    return on("Node/", pick, f"taints {taints}", act)


def node_reports(pick: int, *conditions: str) -> Step:
    def act(world: World, node: Json) -> int:
        world.silent.discard(node["metadata"]["name"])
        return world.patch(node, nest("status.conditions", kubelet.node_conditions(*conditions)), "status")

    return on("Node/", pick, f"reports {conditions}", act)


def node_dies(pick: int) -> Step:
    def act(world: World, node: Json) -> int:
        world.silent.add(node["metadata"]["name"])
        return 200

    return on("Node/", pick, "falls silent", act)
