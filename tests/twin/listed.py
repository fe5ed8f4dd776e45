"""The differences that docs/reference/differences.md explains. Run as a program, it checks that both have the same names."""

import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from . import situations
from .cluster import Json
from .situations import Situation
from .view import Difference
from .writes import accidents

MANUAL = Path(__file__).parents[2] / "docs/reference/differences.md"


@dataclass(frozen=True)
class Rule:
    name: str
    pattern: str  # For the whole of `Kind/name [state] field: caravel <> kubernetes`.
    applies: Callable[[Situation, str], bool] = lambda _situation, _name: True
    effects: str = ""  # For the start of each difference that follows from it.
    when: Callable[[Json], bool] = lambda _stored: True  # For a write: it gets the object that Kubernetes has after it, or would have after a dry run.

    def matches(self, difference: Difference, situation: Situation) -> bool:
        return bool(re.fullmatch(self.pattern, str(difference))) and self.applies(situation, difference.object_name)


# Fields on which nothing else depends: the scenario goes on.
IGNORED = [
    Rule("pod-ranges", r"Node/.* spec.podCIDRs?: .* <> -"),
    Rule("topology-labels", r"Pod/.* metadata.labels.topology.kubernetes.io/(zone|region): .* <> -"),
    Rule("suspended-start-time", r"Job/.* status.startTime: - <> \*", situations.is_suspended),
    Rule("stored-timers", r"(Pod|HorizontalPodAutoscaler)/.*\.caravel.io/(TaintEvictionScheduled.\w+|scaling-history): .* <> -"),
    Rule("progress-reason", r"Deployment/.*Progressing.reason: (NewReplicaSetCreated <> ReplicaSetUpdated|ReplicaSetUpdated <> NewReplicaSetCreated)"),
    Rule("progress-reason", r"Deployment/.*Progressing.reason: (NewReplicaSetAvailable|ReplicaSetUpdated| <> ){3}", situations.is_between_recreations),
    Rule("hidden-traffic-policy", r"Service/.* spec.internalTrafficPolicy: - <> \w+", situations.is_external_name),
    Rule("terminating-revision", r"ControllerRevision/.* exists: - <> yes|StatefulSet/.* status.(current|updated)\w+: .*", situations.has_terminating_set),
    Rule("refused-ready-pod", r"Job/.* status.ready: 1 <> 0", situations.has_protected_pod),
    Rule("autoscaler-generation", r"HorizontalPodAutoscaler/.* status(\S*observedGeneration: current|.conditions.ScalingLimited.observedGeneration: behind) <> -"),
    Rule("scaled-to-zero-condition", r"HorizontalPodAutoscaler/.* status.conditions.ScaledToZero.\w+: (False|NotScaledToZero|behind|\*) <> -"),
    Rule("namespace-conditions", r"Namespace/.*ContentFailure.\w+: (False <> True|ContentDeleted <> ContentDeletionFailed)", situations.has_pods),
    Rule("namespace-conditions", r"Namespace/.*(Content|Finalizers)Remaining.\w+: (True <> False|Some\w+Remain <> \w+)", situations.has_pods),
    Rule("dismissed-pod", r"Pod/.*\.caravel.io/job-dismissed: .* <> -"),
    Rule("evicted-daemon", r"Pod/\S+ \[deleting.* on node\(.*DisruptionTarget.observedGeneration: (current|behind|[ |<>])+"),
    Rule("finished-pod", r"Pod/\S+ \[deleting\S*,(Succeeded|Failed).* status.conditions.DisruptionTarget.\w+: .*", situations.evicted_finished_pod),
    Rule("failed-budget", r"PodDisruptionBudget/.* status.(desiredHealthy|expectedPods): .*", situations.lost_its_workload),
    Rule("node-ttl", r"Node/.* metadata.annotations.node.alpha.kubernetes.io/ttl: - <> .*"),
    Rule("trigger-time", r"Endpoint(s|Slice)/.* metadata.annotations.endpoints.kubernetes.io/last-change-trigger-time: - <> .*"),
    Rule("quota-unknown-kind", r"ResourceQuota/.* status.used.count/widgets.twin.test: 0 <> -"),
]

DELETED = r"Pod/\S+ \[deleting.* exists: "
# Other decisions, after which the clusters cannot be compared: the scenario ends.
ACCEPTED = [
    Rule("stuck-stateful-pod", DELETED + "yes <> -", situations.is_stuck_on_old_template, "Pod/.* exists|StatefulSet/.* status"),
    Rule("claim-retention", r"PersistentVolumeClaim/.* metadata.ownerReferences: .*", situations.follows_policy_early),
    Rule(
        "owned-claim", r"Pod/\S+ \[deleting,\w+,(Succeeded|Failed)\].* exists: - <> yes", situations.waits_for_its_claim,
        "(ControllerRevision|PersistentVolumeClaim|StatefulSet)/.* exists: - <> yes",
    ),
    Rule(
        "demand-above-target", r"StatefulSet/.* spec.replicas: .*", situations.holds_size_above_target,
        "Pod/.* exists|(StatefulSet|HorizontalPodAutoscaler)/.* status",
    ),
    Rule(
        "demand-above-target", r"HorizontalPodAutoscaler/.*reason: \w+ <> (ScaleDownLimit|ScaleDownStabilized|TooFewReplicas)", situations.is_above_target,
        "HorizontalPodAutoscaler/.*ScalingLimited.status",
    ),
    Rule(
        "rollout-size", r"StatefulSet/.* spec.replicas: .*|HorizontalPodAutoscaler/.* status.conditions.\w+.reason: .*", situations.counts_other_pods,
        "Pod/.* exists|(StatefulSet|HorizontalPodAutoscaler)/.* status",
    ),
    Rule(
        "foreground-chain",
        r"\S+ \[deleting\S* metadata.ownerReferences: blockOwnerDeletion=True .* <> blockOwnerDeletion=False .*|ConfigMap/\S+ \[deleting\] exists: yes <> -",
        situations.had_waiting_dependent, r"\S+ \[deleting\S* (exists: yes <> -|metadata.finalizers: foregroundDeletion)",
    ),
    Rule(
        "progress-reason", r"Deployment/.*Progressing.reason: (DeploymentResumed|FoundNewReplicaSet|ReplicaSetUpdated| <> ){3}",
        situations.shows_no_net_progress, "Deployment/.*Progressing.status",
    ),
    Rule(
        "progress-reason", r"Deployment/.*Progressing.reason: (NewReplicaSetAvailable|NewReplicaSetCreated|ReplicaSetUpdated| <> ){3}",
        situations.replaced_all_at_once,
    ),
    Rule(
        "taken-pod-name", r"Pod/\S+ \[(\w+,Pending|deleting.*)\].* exists: yes <> -", situations.has_taken_name,
        "Pod/.* exists: - <>|PersistentVolumeClaim/|StatefulSet/.* status",
    ),
    Rule("deleted-job-pods", r"Job/\S+ \[deleting\S* status.failed: .*", situations.counts_deleted_pods, r"Job/\S+ \[deleting\S* status"),
    Rule(
        "stopped-job-pod", r"Job/.* status.conditions.FailureTarget.reason: - <> PodFailurePolicy", situations.has_failed_dismissed_pod,
        "Job/.* status|Pod/.* (exists|metadata.finalizers)",
    ),
    Rule("expired-job", r"Pod/\S+ \[\w+,(Succeeded|Failed)\].* exists: - <> yes", situations.has_expired_job),
    Rule("zone-threshold", r"Node/\S+ \[not-ready:NoExecute\S* exists: - <> yes", situations.tips_the_zone, "Node/.* exists: yes <> -|Pod/.* exists"),
    Rule("reserved-volume", r"PersistentVolumeClaim/.* spec.volumeName: .*", situations.took_reserved_volume, "PersistentVolume"),
    Rule("cleared-claim", r"PersistentVolume/.* spec.claimRef.name: .*", situations.returned_to_its_claim, "PersistentVolumeClaim/|Pod/.* exists"),
    Rule("cleared-claim", r"PersistentVolume/\S+ \[deleting\] exists: yes <> -", situations.returned_to_its_claim, "PersistentVolumeClaim/.* status"),
    Rule(
        "paused-history", r"ReplicaSet/.* exists: yes <> -", situations.revived_while_paused,
        "Pod/.* exists|(Deployment|ReplicaSet)/.* status|ReplicaSet/.*( spec.replicas: 0 |/(desired|max)-replicas)",
    ),
    Rule("unchanged-size", r"ReplicaSet/.*/desired-replicas: .*", situations.is_scaled_to_its_set, "ReplicaSet/.*/max-replicas|Deployment/.*Progressing"),
    Rule("shared-selector", r"Pod/.* metadata.ownerReferences: .*kind=ReplicaSet.* <> .*kind=ReplicaSet.*", situations.was_adopted, "ReplicaSet/.* status"),
    Rule("refused-history", r"Deployment/.* status.terminatingReplicas: 0 <> 1", situations.has_protected_history),
    Rule("transient-pod", r"Pod/\S+ \[deleting,\w+,Pending\].* exists: .*", situations.is_scaled_during_rollout, ".* status.terminatingReplicas"),
    Rule("shorter-toleration", DELETED + "yes <> -", situations.has_shorter_toleration, "Pod/.* exists: - <>"),
    Rule("preemption-budget", DELETED + ".*", situations.budget_covers_part_of_a_node, "Pod/.*(exists|nominatedNodeName)|PodDisruptionBudget/.* status"),
    Rule("interrupted-preemption", DELETED + "- <> yes", situations.was_interrupted, r"Pod/\S+ \[(?!deleting).* exists: yes <>|PodDisruptionBudget/.* status"),
    Rule("terminating-victim", DELETED + "- <> yes", situations.has_terminating_neighbour, "Pod/.*(exists: yes <>|DisruptionTarget)"),
]


def is_alias(service: Json) -> bool:
    return bool(service and service["spec"]["type"] == "ExternalName")


# Results of writes. The pattern is for the whole of `Kind verb aspect field: caravel <> kubernetes`.
ONLY_ANNOTATION = r' \S+ (answer-)?object metadata.annotations(: {"|\.)NAME(":"[^"]*"}|: "[^"]*") <> -'
UNSUPPORTED_VOLUMES = "|".join([
    "awsElasticBlockStore", "azureDisk", "azureFile", "cephfs", "cinder", "fc", "flexVolume", "flocker", "gcePersistentDisk", "gitRepo", "glusterfs",
    "iscsi", "photonPersistentDisk", "portworxVolume", "quobyte", "rbd", "scaleIO", "storageos", "vsphereVolume",
])  # fmt: skip
UNMERGEABLE = "data type is not struct|no elements in any of the given slices|does not contain declared merge key|unable to find api field"
WRITES = [
    Rule("external-ips-since", "Service" + ONLY_ANNOTATION.replace("NAME", "network.caravel.io/external-ips-since")),
    Rule("ingress-claims", "Ingress" + ONLY_ANNOTATION.replace("NAME", "caravel.io/ingress-claims")),
    Rule("autoscaler-generation", r"HorizontalPodAutoscaler \S+ (answer-)?generation metadata.generation: \d+ <> .*"),
    Rule("csi-node-status", r"CSINode \S+ (answer-)?object status: {} <> -"),
    Rule("ingress-claims", r"Ingress \S+ version metadata.resourceVersion: changed <> kept"),
    Rule("job-label-owner", r"Job \S+ (answer-)?ownership metadata.labels(\.\S+)?: - <> [\w-]+/Update"),
    Rule("suspended-job-template", r"Job \w+ verdict spec.template: 200 <> 422 .*", when=lambda job: bool(job["spec"]["suspend"])),
    Rule("autoscaler-annotations", r"HorizontalPodAutoscaler \S+ (answer-)?object metadata.annotations.autoscaling.alpha.kubernetes.io/\S+: \".* <> \".*"),
    Rule("deletion-finalizer", r'(CustomResourceDefinition|Event) delete (answer-)?object \S+: .*"(orphan|foregroundDeletion)".* <> .*'),
    Rule("ordinary-deletion", r"CustomResourceDefinition delete (answer-)?(object metadata.(deletionGracePeriodSeconds|finalizers\S*)|generation \S+): .*"),
    Rule("json-spelling", r"\S+ \S+ (answer-)?object \S+\.(drivers|limits|rules|devices): (\[\]|-) <> null"),
    Rule("tolerated", r"\S+ \S+ verdict \S+: 20\d warned <> [45]\d\d .*"),
    Rule("equal-write", r"\S+ \S+ version \S+: kept <> changed"),
    Rule("invalid-apply", r"\S+ apply\S* verdict \S+: 4\d\d .* <> 500 .failed to create typed patch object.*"),
    Rule("invalid-apply", r"\S+ apply/scale verdict \S+: 422 .* <> 409 .*before-first-apply.*"),
    Rule("emptied-object", r"\S+ apply\S* verdict \S+: 200 <> 422 .*Invalid value: .null.: .*must be of type (object|array).*"),
    Rule("status-uid", r"\S+ \w+/\w+ verdict metadata.uid: 422 .* <> 200"),
    Rule("json-spelling", r'\S+ \S+ (answer-)?object \S+: ("0001-01-01T00:00:00Z" <> null|\[\] <> null)'),
    Rule("json-spelling", r'\S+ \S+ (answer-)?object \S+\.name: "" <> -'),
    Rule("json-spelling", r"CustomResourceDefinition \S+ (answer-)?object \S+: (?P<whole>-?\d+)\.0 <> (?P=whole)"),
    Rule("json-spelling", r"\S+ \w+/scale answer-object spec.replicas: 0 <> -"),
    Rule("finalize-metadata", r"Namespace \w+/finalize (answer-)?object metadata\..*"),
    Rule("created-deleted", r"\S+ (apply|replace) (answer-)?object metadata.deletion(GracePeriodSeconds|Timestamp): - <> .*"),
    Rule("deleted-pod", r"Pod delete answer-(object metadata.deletion(GracePeriodSeconds|Timestamp)|generation \S+): .*"),
    Rule("finalized-namespace", r"Namespace delete object exists: null <> .*", when=lambda stored: not stored["spec"].get("finalizers")),
    Rule("attributes-class-protection", r"VolumeAttributesClass \S+ answer-object metadata.finalizers: .* <> .*kubernetes.io/vac-protection.*"),
    Rule("attributes-class-protection", r"VolumeAttributesClass apply ownership metadata.finalizers: \w+/Apply <> -"),
    Rule("populated-claim", r'PersistentVolumeClaim \S+ (answer-)?object spec.dataSource: {"apiGroup":"[^"].* <> -'),
    Rule("populated-claim", r'PersistentVolumeClaim \S+ verdict spec\S*: 422 .*dataSource: {"apiGroup":"[^"].* <> 200'),
    Rule("empty-collection", r"(StorageClass|ConfigMap|Secret) \S+ verdict (parameters|data|binaryData): 200 <> 422 .*"),
    Rule("empty-collection", r"CustomResourceDefinition \S+ verdict \S+\.(dependencies|definitions|patternProperties): 20\d <> 422 .*Forbidden.*"),
    Rule("server-error", r"\S+ \S+ verdict \S+: [24]\d\d.* <> 500 .*(failed to convert (live|new) object|resource name may not be empty).*"),
    Rule("server-error", rf"\S+ strategic\S* verdict \S+: [24]\d\d.* <> 500 .*({UNMERGEABLE}).*"),
    Rule("server-error", r"\S+ strategic\S* verdict \S+: 400 .The order in patch list.* <> 500 .The order in patch list.*"),
    Rule("server-error", r"Service \S+ verdict \S+: 422 .* <> 500 .*(duplicate nodePort|failed to allocate requested HealthCheck NodePort).*"),
    Rule("false-conflict", r"\S+ (delete|create/eviction) verdict -: 20\d <> 409 .*ResourceVersion in precondition: , .*"),
    Rule("refusal-order", r"Service create verdict \S+: 409 .*already exists. <> 422 .*already allocated.*"),
    Rule("empty-collection", r"HorizontalPodAutoscaler \S+ verdict spec.behavior.\w+.policies: 20\d <> 422 .*must specify at least one Policy.*"),
    Rule("empty-collection", r"Pod \S+ verdict -: 201 <> 403 .*Pod Overhead set without corresponding RuntimeClass.*"),
    Rule("json-spelling", r'\S+ \S+ (answer-)?object \S+\.restartPolicyRules\S+\.(action|operator): "" <> -'),
    Rule("hidden-traffic-policy", r'Service \w+/status answer-object spec.internalTrafficPolicy: - <> "\w+"', when=is_alias),
    Rule("hidden-traffic-policy", r"Service \S+ (answer-)?ownership spec.internalTrafficPolicy: .*", when=is_alias),
    Rule("pod-request-owner", r"Pod (create|replace) (answer-)?ownership spec.resources.requests.(cpu|memory): - <> \w+/Update"),
    Rule("unused-prefix", r"(APIService|CustomResourceDefinition|IPAddress) \S+ verdict metadata.generateName: 20\d <> 422 .*"),
    Rule("unsupported-volume", rf"\S+ \S+ verdict (\S*volumes\[\d+\]|spec)\.({UNSUPPORTED_VOLUMES})\b\S*: 20\d <> 422 .*"),
    Rule("unsupported-volume", rf"\S+ \S+ (answer-)?object (\S*volumes\[\d+\]|spec)\.({UNSUPPORTED_VOLUMES})\.\S+: .*"),
    Rule("empty-collection", r"ResourceSlice \S+ (answer-)?ownership spec.devices: - <> \w+/Update", when=lambda stored: not stored["spec"].get("devices")),
    Rule("exported-manifest", r'PersistentVolume(Claim)? apply\S* (answer-)?ownership metadata.finalizers\["kubernetes.io/pvc?-protection"\]: - <> .*'),
    Rule("unused-limits", r"LimitRange \S+ verdict \S+: 20\d <> 422 .*must be a standard resource type or fully qualified.*"),
    Rule("unused-limits", r"ResourceQuota \S+ verdict spec.scope\S+: 20\d <> 422 .*unsupported scope applied to resource.*"),
    Rule("refusal-order", r"\S+ \S+ verdict \S+: 422 .* <> 409 .*Precondition failed.*"),
    Rule("refusal-order", r"\S+ \w+/scale verdict spec.replicas: 422 .* <> 400 .*"),
    Rule("second-deletion", r'(Namespace|Pod) (delete|create/eviction) (answer-)?object metadata.finalizers\S*: .*"(orphan|foregroundDeletion)".*'),
    Rule("autoscaler-annotations", r"HorizontalPodAutoscaler \S+ verdict \S+: 4\d\d .*autoscaling.alpha.kubernetes.io/.* <> 20\d"),
    Rule("autoscaler-annotations", r"HorizontalPodAutoscaler \w+/status (answer-)?object status.currentCPUUtilizationPercentage: (\d+|-) <> \d+"),
    Rule("autoscaler-annotations", r"HorizontalPodAutoscaler apply/status (answer-)?object metadata.annotations\S*: - <> .*currentAverageUtilization.*"),
    Rule("unused-rolling-update", r"DaemonSet \S+ (answer-)?object spec.updateStrategy.rollingUpdate.max\w+: - <> 0"),
    Rule("ingress-claims", r"Ingress \S+ (answer-)?ownership metadata.annotations: .*"),
    Rule("service-cidr-status", r"ServiceCIDR \w+ (answer-)?(object|ownership) status.*"),
    Rule("headless-families", r"Service \S+ (answer-)?object spec.ipFamilies\[order\]: .*"),
    Rule("headless-families", r"Service \S+ verdict spec.ipFamil\S+: 200 <> 422 .*not configured.*"),
    Rule("empty-pod-resources", r'Pod \S+ (answer-)?object status.qosClass: "\w+" <> "BestEffort"'),
    Rule("refusal-order", r"Pod \S+ verdict spec.overhead\S+: 403 .* <> 422 .*"),
    Rule("later-resize", r"Pod \w+/resize verdict \S+: 200 <> 422 .*(non-sidecar init containers|pods with pod-level resources).*"),
    Rule("slice-counters", r"ResourceSlice \S+ verdict \S+: (422 .*only one of `sharedCounters`.* <> 20\d|20\d <> 422 .*must reference a counter.*)"),
]
# After these, the servers have different objects, so the sequence ends.
ENDING = {
    "created-deleted", "deletion-finalizer", "empty-pod-resources", "finalize-metadata", "finalized-namespace", "headless-families", "null-in-list",
    "emptied-object", "exported-manifest", "keyless-item", "unsupported-volume", "populated-claim", "second-deletion", "service-cidr-status",
    "unused-rolling-update",
}  # fmt: skip


def explain_write(difference: str, stored: Json) -> str | None:
    return next((rule.name for rule in WRITES if re.fullmatch(rule.pattern, difference) and rule.when(stored)), None)


def is_ignored(difference: Difference, situation: Situation) -> bool:
    return any(rule.matches(difference, situation) for rule in IGNORED)


def explain(found: list[Difference], situation: Situation) -> str | None:
    """The names of the rules that together account for all of the differences."""
    rules = [rule for rule in ACCEPTED if any(rule.matches(difference, situation) for difference in found)]

    def is_explained(difference: Difference) -> bool:
        return any(rule.matches(difference, situation) or (rule.effects and re.match(rule.effects, str(difference))) for rule in rules)

    return ", ".join(rule.name for rule in rules) if rules and all(map(is_explained, found)) else None


if __name__ == "__main__":
    documented = set(re.findall(r"^\| `([a-z-]+)` \|", MANUAL.read_text(), re.MULTILINE))
    if unpaired := documented ^ {*(rule.name for rule in IGNORED + ACCEPTED + WRITES), *accidents.RULES}:
        sys.exit(f"only one of {MANUAL} and {__file__} has: {', '.join(sorted(unpaired))}")
