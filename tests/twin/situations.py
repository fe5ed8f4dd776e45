"""Recognizes the situations in which Caravel differs from Kubernetes on purpose. Each function gets the name of the object that differs."""

import re
from dataclasses import dataclass
from math import inf

from .cluster import PROTECTED, Json
from .view import View, image, is_deleting, is_ready


@dataclass(frozen=True)
class Situation:
    before: View  # The reference before the step, when both sides were alike.
    subject: View
    reference: View
    changes_leader: bool

    def spared(self, name: str) -> Json | None:
        """The reference's pod, if only Caravel has deleted it."""
        ours, theirs = self.subject.get("Pod", name), self.reference.get("Pod", name)
        return theirs if ours and theirs and is_deleting(ours) and not is_deleting(theirs) else None


def is_suspended(situation: Situation, name: str) -> bool:
    job = situation.subject.get("Job", name)
    return bool(job and job["spec"]["suspend"])


def is_external_name(situation: Situation, name: str) -> bool:
    service = situation.reference.get("Service", name)
    return bool(service and service["spec"]["type"] == "ExternalName")


def waits_for_its_claim(situation: Situation, name: str) -> bool:
    """The reference's pod is deleted in the foreground, and owns a terminating claim."""
    pod = situation.reference.get("Pod", name)
    if not pod or "foregroundDeletion" not in pod["metadata"].get("finalizers", []):
        return False
    claims = [claim for claim in situation.reference.select("PersistentVolumeClaim/") if is_deleting(claim)]
    return any((owner["kind"], owner["name"]) == ("Pod", name) for claim in claims for owner in claim["metadata"].get("ownerReferences", []))


def counts_deleted_pods(situation: Situation, name: str) -> bool:
    """The step deleted the Job, and only Kubernetes has counted more failures since."""
    before, ours = situation.before.get("Job", name), situation.subject.get("Job", name)
    return bool(before and ours and not is_deleting(before) and ours["status"].get("failed") == before["status"].get("failed"))


def has_protected_pod(situation: Situation, name: str) -> bool:
    pods = situation.subject.select("Pod/")
    return is_suspended(situation, name) and any(PROTECTED in pod["metadata"]["labels"] and is_ready(pod) for pod in pods)


def has_condition(it: Json, **fields: str) -> bool:
    return any(fields.items() <= condition.items() for condition in it["status"].get("conditions", []))


def has_failed_dismissed_pod(situation: Situation, _name: str) -> bool:
    """The only pods that this step failed are ones that their Job had stopped."""
    failed = r"Pod/\S+ \S*Failed"
    dismissed = [pod for pod in situation.subject.select(failed) if "caravel.io/job-dismissed" in pod["metadata"].get("annotations", {})]
    return bool(dismissed) and len(situation.subject.select(failed)) - len(dismissed) <= len(situation.before.select(failed))


def has_expired_job(situation: Situation, name: str) -> bool:
    """The pod's Job was terminating before the step, and is beyond its CronJob's history limit."""
    name = name.removesuffix("-*")
    cron_job, before = situation.before.get("CronJob", "web"), situation.before.get("Job", name)
    if not cron_job or not before or not is_deleting(before):
        return False
    newest_first = situation.subject.select("Job/")[::-1]
    return any(
        name in [job["metadata"]["name"] for job in newest_first if has_condition(job, type=result)][cron_job["spec"][limit] :]
        for result, limit in [("Complete", "successfulJobsHistoryLimit"), ("Failed", "failedJobsHistoryLimit")]
    )


def evicted_finished_pod(situation: Situation, _name: str) -> bool:
    ours, theirs = (
        sum(has_condition(pod, reason="DeletionByTaintManager") for pod in view.select(r"Pod/\S+ \S*(Succeeded|Failed)"))
        for view in (situation.subject, situation.reference)
    )
    return ours < theirs


def is_recreating(deployment: Json | None) -> bool:
    return bool(deployment and deployment["spec"]["strategy"]["type"] == "Recreate" and deployment["status"].get("terminatingReplicas"))


def is_between_recreations(situation: Situation, name: str) -> bool:
    return is_recreating(situation.subject.get("Deployment", name))


def replaced_all_at_once(situation: Situation, name: str) -> bool:
    """A rollout has begun, or has stopped waiting for old pods. None of them is left, and it is not complete."""
    before, after = (view.get("Deployment", name) for view in (situation.before, situation.reference))
    if not before or not after:
        return False
    has_begun = is_recreating(before) or before["spec"]["template"] != after["spec"]["template"]
    status = after["status"]
    return bool(has_begun and status.get("replicas") == status.get("updatedReplicas") and status.get("unavailableReplicas"))


def has_terminating_set(situation: Situation, _name: str) -> bool:
    return bool(situation.subject.select(r"StatefulSet/\S+ \[deleting"))


def lost_its_workload(situation: Situation, name: str) -> bool:
    """Both budgets have stopped counting, because the Deployment and then its ReplicaSets were deleted."""
    budgets = (view.get("PodDisruptionBudget", name) for view in (situation.subject, situation.reference))
    have_failed = all(budget and budget["status"]["conditions"][0]["reason"] == "SyncFailed" for budget in budgets)
    return have_failed and not situation.reference.select("(Deployment|ReplicaSet|StatefulSet|Job)/")


def has_pods(situation: Situation, _name: str) -> bool:
    return bool(situation.subject.select("Pod/"))


def ordinals_of(stateful_set: Json) -> range:
    start = stateful_set["spec"].get("ordinals", {}).get("start", 0)
    return range(start, start + stateful_set["spec"]["replicas"])


def follows_policy_early(situation: Situation, name: str) -> bool:
    """Caravel's claim has the owner that the policy asks for, while its pod is missing, or Kubernetes waits for that or an earlier one."""
    claim, owner = situation.subject.get("PersistentVolumeClaim", name), situation.reference.get("StatefulSet", "web")
    if not claim or not owner:
        return False
    policy = owner["spec"]["persistentVolumeClaimRetentionPolicy"]
    ordinal, ordinals = int(name.rpartition("-")[2]), ordinals_of(owner)
    own_pod = situation.reference.get("Pod", f"web-{ordinal}")
    has_pod = bool(own_pod and "ownerReferences" in own_pod["metadata"])
    is_condemned = has_pod and ordinal not in ordinals
    earlier = [situation.reference.get("Pod", f"web-{each}") for each in ordinals if is_condemned or each <= ordinal]
    is_blocked = any(not pod or not is_ready(pod) or is_deleting(pod) or "ownerReferences" not in pod["metadata"] for pod in earlier)
    is_blocked = is_blocked and owner["spec"]["podManagementPolicy"] == "OrderedReady"
    # On both sides, a pod gets its claims only when the scale-down can begin.
    goes_with_pod = is_condemned and not is_blocked and policy["whenScaled"] == "Delete"
    expected = ["Pod"] if goes_with_pod else ["StatefulSet"] * (policy["whenDeleted"] == "Delete")
    lacks_claim = is_deleting(claim) and bool(own_pod and own_pod["status"]["phase"] == "Pending")
    is_waiting = not has_pod or lacks_claim or has_taken_name(situation, name) or is_blocked
    return is_waiting and [reference["kind"] for reference in claim["metadata"].get("ownerReferences", [])] == expected


def has_taken_name(situation: Situation, _name: str) -> bool:
    """A pod that a Parallel StatefulSet does not own has one of its names."""
    owner = situation.reference.get("StatefulSet", "web")
    if not owner or owner["spec"]["podManagementPolicy"] != "Parallel":
        return False
    return any(situation.reference.select(rf"Pod/web-{ordinal} \S*free") for ordinal in ordinals_of(owner))


def is_stuck_on_old_template(situation: Situation, name: str) -> bool:
    pod, owner = situation.spared(name), situation.reference.get("StatefulSet", "web")
    if not pod or not owner or is_ready(pod) or owner["spec"]["updateStrategy"]["type"] != "RollingUpdate":
        return False
    spec = owner["spec"]
    index = int(name.removeprefix("web-")) - ordinals_of(owner).start
    return image(pod) != image(spec["template"]) and index >= spec["updateStrategy"].get("rollingUpdate", {}).get("partition", 0)


def tolerated_seconds(view: View, name: str) -> float:
    pod = view.get("Pod", name)
    node = pod and view.get("Node", pod["spec"].get("nodeName", ""))
    if not pod or not node:
        return inf
    seconds = {toleration["key"]: toleration.get("tolerationSeconds", inf) for toleration in pod["spec"]["tolerations"]}
    return float(min((seconds.get(taint["key"], 0) for taint in node["spec"].get("taints", []) if taint["effect"] == "NoExecute"), default=inf))


def has_shorter_toleration(situation: Situation, name: str) -> bool:
    return bool(situation.spared(name)) and tolerated_seconds(situation.reference, name) < tolerated_seconds(situation.before, name) < inf


def amount(quantity: object) -> float:
    text = str(quantity)
    number = text.rstrip("mkKMGi")
    return float(number) * {"m": 1e-3, "": 1, "k": 1e3, "M": 1e6, "G": 1e9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}[text.removeprefix(number)]


def holds_size_above_target(situation: Situation, name: str) -> bool:
    """Kubernetes has scaled in while a metric is above its target, and Caravel has not."""
    before, ours, theirs = (view.get("StatefulSet", name) for view in (situation.before, situation.subject, situation.reference))
    if not (before and ours and theirs and theirs["spec"]["replicas"] < ours["spec"]["replicas"] <= before["spec"]["replicas"]):
        return False
    return is_above_target(situation, name)


def is_above_target(situation: Situation, name: str) -> bool:
    autoscaler = situation.subject.get("HorizontalPodAutoscaler", name)
    return autoscaler is not None and any(
        amount(status[source]["current"][key]) > amount(target)
        for spec, status in zip(autoscaler["spec"]["metrics"], autoscaler["status"].get("currentMetrics") or [], strict=False)
        for source in status.keys() - {"type"}
        for key, target in spec[source]["target"].items()
        if key != "type"
    )


def counts_other_pods(situation: Situation, name: str) -> bool:
    """Kubernetes weighs an Object or External metric against terminating pods, or a `Value` below its target only against ready ones."""
    autoscaler = situation.subject.get("HorizontalPodAutoscaler", name)
    if autoscaler is None:
        return False
    pods = [*situation.before.select("Pod/"), *situation.subject.select("Pod/")]
    totals = [
        (spec[source]["target"], status[source]["current"])
        for spec, status in zip(autoscaler["spec"]["metrics"], autoscaler["status"].get("currentMetrics") or [], strict=False)
        for source in status.keys() & {"object", "external"}
    ]
    is_below = any(0 < amount(current["value"]) < amount(target["value"]) for target, current in totals if "value" in target)
    return bool(totals) and (any(map(is_deleting, pods)) or (is_below and not (pods and all(map(is_ready, pods)))))


def active_sets(view: View) -> list[tuple[int, int]]:
    """The size of each ReplicaSet that is not empty, and its Deployment's size when it was last scaled."""
    sets = (it for it in view.select("ReplicaSet/") if it["spec"]["replicas"])
    return [(it["spec"]["replicas"], int(it["metadata"].get("annotations", {}).get("deployment.kubernetes.io/desired-replicas", 0))) for it in sets]


def is_scaled_during_rollout(situation: Situation, _name: str) -> bool:
    """The step changed the size, or created a Deployment that adopts the ReplicaSets of one with another size."""
    before, after = (view.get("Deployment", "web") for view in (situation.before, situation.reference))
    sizes = {before["spec"]["replicas"]} if before else {desired for _, desired in active_sets(situation.before)}
    sets = (situation.before if before else situation.reference).select("ReplicaSet/")
    return bool(after and sizes - {after["spec"]["replicas"]} and len(sets) > 1)


def is_scaled_to_its_set(situation: Situation, _name: str) -> bool:
    """The only active ReplicaSet already had the Deployment's new size, and Caravel has recorded that size."""
    deployment = situation.subject.get("Deployment", "web")
    if not deployment:
        return False
    wanted = deployment["spec"]["replicas"]
    return [size for size, _ in active_sets(situation.before)] == [wanted] and active_sets(situation.subject) == [(wanted, wanted)]


def shows_no_net_progress(situation: Situation, name: str) -> bool:
    before, after = (view.get("Deployment", name) for view in (situation.before, situation.reference))
    if not before or not after:
        return False
    gain = {key: after["status"].get(key, 0) - before["status"].get(key, 0) for key in ("replicas", "updatedReplicas", "readyReplicas")}
    return bool(gain["updatedReplicas"] <= min(0, gain["replicas"]) and gain["readyReplicas"] <= 0)


def had_waiting_dependent(situation: Situation, name: str) -> bool:
    """The step reached the object through an owner, and a dependent that was already terminating still blocks it."""
    middle = situation.before.get("ConfigMap", name)
    if not middle or is_deleting(middle) or not middle["metadata"].get("ownerReferences"):
        return False
    dependents = (it["metadata"] for it in situation.before.objects if is_deleting(it) and situation.subject.get(it["kind"], it["metadata"]["name"]))
    return any(owner["name"] == name for meta in dependents for owner in meta.get("ownerReferences", []))


def tips_the_zone(situation: Situation, name: str) -> bool:
    """The node failed in this step, and most of its zone, but not all, is now unhealthy."""
    counted = [node for node in situation.reference.select("Node/") if "node.kubernetes.io/exclude-disruption" not in node["metadata"]["labels"]]
    failed = sum(not is_ready(node) for node in counted)
    was_ready = any(map(is_ready, situation.before.select(f"Node/{re.escape(name)} ")))
    return was_ready and failed == 3 and 0.55 <= failed / len(counted) < 1


def took_reserved_volume(situation: Situation, name: str) -> bool:
    """Caravel bound the volume that was reserved for the claim, and Kubernetes one with fewer access modes."""
    claims = ((view, view.get("PersistentVolumeClaim", name)) for view in (situation.subject, situation.reference))
    ours, theirs = (claim and view.get("PersistentVolume", claim["spec"].get("volumeName", "")) for view, claim in claims)
    if not ours or not theirs or "pv.kubernetes.io/bound-by-controller" in ours["metadata"].get("annotations", {}):
        return False
    return len(theirs["spec"]["accessModes"]) < len(ours["spec"]["accessModes"])


def returned_to_its_claim(situation: Situation, _name: str) -> bool:
    """A claim that was bound before the step is still bound in Caravel, and Lost in Kubernetes."""
    for claim in situation.before.select("PersistentVolumeClaim/"):
        after = [view.get("PersistentVolumeClaim", claim["metadata"]["name"]) for view in (situation.subject, situation.reference)]
        if [each and each["status"]["phase"] for each in (claim, *after)] == ["Bound", "Bound", "Lost"]:
            return True
    return False


def revived_while_paused(situation: Situation, name: str) -> bool:
    """A paused Deployment with more ReplicaSets than its history limit has scaled this empty ReplicaSet up."""
    deployment = situation.subject.get("Deployment", "web")
    if not deployment or not deployment["spec"].get("paused") or len(situation.before.select("ReplicaSet/")) <= deployment["spec"]["revisionHistoryLimit"]:
        return False
    before, ours = (sum(it["spec"]["replicas"] for it in view.select(f"ReplicaSet/{re.escape(name)} ")) for view in (situation.before, situation.subject))
    return bool(before == 0 < ours and not active_sets(situation.before))


def was_adopted(situation: Situation, name: str) -> bool:
    """No controller created the pod, and none owned it before the step."""
    before, pod = situation.before.get("Pod", name), situation.subject.get("Pod", name)
    return bool(pod and "generateName" not in pod["metadata"] and not (before and before["metadata"].get("ownerReferences")))


def has_protected_history(situation: Situation, _name: str) -> bool:
    return any(PROTECTED in it["metadata"]["labels"] and not it["spec"]["replicas"] for it in situation.reference.select("ReplicaSet/"))


def has_preemptor(view: View) -> bool:
    return any("nominatedNodeName" in pod["status"] for pod in view.select("Pod/"))


def budget_covers_part_of_a_node(situation: Situation, name: str) -> bool:
    """The budget allows some, but not all, of its pods to go on the node of a victim that only one side chose."""
    budget, victim = situation.before.get("PodDisruptionBudget", "web"), situation.before.get("Pod", name)
    if not budget or not victim or not has_preemptor(situation.subject) or not has_preemptor(situation.reference):
        return False
    neighbours = [pod for pod in situation.before.select("Pod/") if pod["spec"].get("nodeName") == victim["spec"].get("nodeName")]
    return bool(0 < budget["status"]["disruptionsAllowed"] < sum(pod["metadata"]["labels"]["app"] == "web" for pod in neighbours))


def was_interrupted(situation: Situation, name: str) -> bool:
    """The leader keeps changing, and Caravel has preempted another pod on the node of this victim."""
    victim = situation.subject.get("Pod", name)
    preempted = (pod for pod in situation.subject.select(r"Pod/\S+ \[deleting") if has_condition(pod, reason="PreemptionByScheduler"))
    return bool(situation.changes_leader and victim and any(pod["spec"]["nodeName"] == victim["spec"].get("nodeName") for pod in preempted))


def has_terminating_neighbour(situation: Situation, name: str) -> bool:
    victim = situation.before.get("Pod", name)
    nodes = {pod["spec"].get("nodeName") for pod in situation.before.select("Pod/") if is_deleting(pod)}
    return bool(victim and victim["spec"].get("nodeName") in nodes and has_preemptor(situation.subject))
