"""Draws a pod from the OpenAPI schema of its spec. The container prints what it sees, and exits.

Every field of the schema is drawn, unless SKIPPED names it. A string or number needs an entry in VALUES, so a new field fails the
run until it has been decided. Fields that the API refuses are removed again.
"""

import re
from random import Random
from typing import Any

from ..cluster import Cluster, Json, path
from ..writes.schema import Schema, find
from . import table, view

CHANCE = 0.4  # For a field that is not required.
LOOK = 'look environment names identity cgroup streams /v; look mounts | grep -E "^@mount/(v|etc)"; printf "[%s]" "$@"'
VOLUMES = ["a", "b", "c"]
SKIPPED = {
    "the comparison sets them": "nodeName containers initContainers volumes command imagePullPolicy restartPolicy terminationGracePeriodSeconds",
    "they concern the scheduler or admission": "affinity nodeSelector tolerations topologySpreadConstraints schedulerName schedulingGates "
    "schedulingGroup workloadRef priority priorityClassName preemptionPolicy overhead serviceAccount serviceAccountName evictionResponders",
    "they depend on time, and have written pods": "activeDeadlineSeconds ephemeralContainers lifecycle livenessProbe readinessProbe startupProbe "
    "restartPolicyRules resizePolicy imagePullSecrets os",
    "they would expose the real machine, or conflict with another pod": "privileged hostPID hostIPC hostNetwork ports procMount",
    "they need what a lab lacks": "runtimeClassName resourceClaims claims volumeDevices appArmorProfile seLinuxOptions seLinuxChangePolicy "
    "windowsOptions localhostProfile clusterTrustBundle podCertificate fileKeyRef",
    "kubelet 1.34 or containerd 1.6 lacks them": "hostUsers supplementalGroupsPolicy recursiveReadOnly bindMountOptions user defaultUser "
    "EmptyDirVolumeSource.mode",
}
SOURCES = ["emptyDir", "configMap", "secret", "downwardAPI", "projected"]  # The other kinds of volumes have written pods, or are unsupported.
UNIONS = {"EnvVarSource", "VolumeProjection"}  # These have exactly one field.
IDS = [0, 1000, 2000, 4321]
MODES = [0o400, 0o440, 0o644, 0o755, 0o004]
NAMES = ["A", "B", "HOME", "a.b-c", "HOSTNAME"]
TEXTS = ["", "x", "$(A)", "$$(A) $(B)", "two\nlines", "$(a)/$(MY_DB_SERVICE_PORT)", "é"]
CAPABILITIES = ["ALL", "NET_RAW", "chown", "NET_BIND_SERVICE", "SYS_PTRACE", "KILL"]
AMOUNTS = [{"cpu": "30m"}, {"memory": "40Mi"}, {"cpu": "100m", "memory": "48Mi"}, {"cpu": "61m", "memory": "50M"}]
# The values of TYPE.FIELD or FIELD. Those of a list of strings or numbers are its items.
VALUES: dict[str, list[Any]] = {
    "image": ["twin:plain", "twin:named", "twin:numeric", "twin:volume"],
    "args": TEXTS, "workingDir": ["/", "/tmp", "/new/deep", "/v/a"],
    "terminationMessagePath": ["/dev/termination-log", "/tmp/why"], "terminationMessagePolicy": ["File", "FallbackToLogsOnError"],
    "Container.name": ["c"], "EnvVar.name": NAMES, "EnvVar.value": TEXTS, "prefix": ["", "P_", "1"],
    "name": ["cm", "cm", "cm", "absent"], "key": ["a", "a", "b.conf", "empty", "pass"], "secretName": ["secret"],
    "SecretEnvSource.name": ["secret"], "SecretKeySelector.name": ["secret"], "SecretProjection.name": ["secret"],
    "optional": [True],
    "apiVersion": ["v1"], "containerName": ["c"], "divisor": ["1", "1m", "1Mi"],
    "resource": ["limits.cpu", "requests.cpu", "limits.memory", "requests.memory", "requests.ephemeral-storage"],
    "fieldPath": ["metadata.name", "metadata.uid", "metadata.labels", "metadata.labels['app']", "spec.nodeName", "status.podIP", "status.hostIPs"],
    "limits": AMOUNTS, "requests": AMOUNTS,
    "VolumeMount.name": VOLUMES, "mountPath": ["/v/a", "/v/b", "/v/a/inner", "v/relative/"], "mountPropagation": ["None", "HostToContainer"],
    "subPath": ["", "a", "new/deep"], "subPathExpr": ["", "$(A)", "x/$(MY_DB_SERVICE_PORT)"],
    "path": ["file", "other", "sub/file", "sub/deep/er", ".hidden"], "mode": MODES, "defaultMode": MODES,
    "medium": ["", "Memory"], "sizeLimit": ["0", "8Mi", "1Gi"], "audience": ["", "vault"], "expirationSeconds": [600, 7200],
    "runAsUser": IDS, "runAsGroup": IDS, "fsGroup": IDS, "supplementalGroups": IDS, "fsGroupChangePolicy": ["Always", "OnRootMismatch"],
    "runAsNonRoot": [False, False, False, True], "add": CAPABILITIES[1:], "drop": CAPABILITIES, "SeccompProfile.type": ["RuntimeDefault", "Unconfined"],
    "Sysctl.name": ["net.ipv4.tcp_syncookies", "kernel/shm_rmid_forced"], "Sysctl.value": ["0", "1"],
    "hostname": ["web", ""], "subdomain": ["headless"], "hostnameOverride": ["other.example"],
    "ip": ["192.0.2.1", "2001:db8::1"], "hostnames": ["a", "b.example"],
    "dnsPolicy": ["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"], "nameservers": ["10.43.0.10", "10.43.0.1"],
    "searches": ["a.test", "b.test.", ".", "cluster.local"], "PodDNSConfigOption.name": ["ndots", "rotate"], "PodDNSConfigOption.value": ["", "2"],
    "conditionType": ["example.com/gate"],
}  # fmt: skip
STEPS = [{"wait": view.ENDED + r"|\+PodReadyToStart.*=Create\w+Error"}, {"status": "end"}, {"logs": "c"}]


def draw(random: Random, schema: Schema, owner: str = "", field: str = "") -> Any:
    if schema.type == "array":
        return [draw(random, schema.child(0), owner, field) for _ in range(random.randint(1, 3))]
    if values := VALUES.get(f"{owner}.{field}") or (schema.type != "object" and VALUES.get(field)):
        return random.choice(values)
    if schema.type == "boolean":
        return random.choice([False, True])
    if schema.type != "object":
        raise LookupError(f"{owner}.{field} is in neither VALUES nor SKIPPED of {__file__}")
    skipped = " ".join(SKIPPED.values()).split()
    fields = [name for name in schema.fields if name not in skipped and f"{schema.name}.{name}" not in skipped]
    if schema.name in UNIONS:
        fields = [random.choice(fields)]
    else:
        # Without `optional`, most pods would only wait for a missing key.
        required = {*schema.node.get("required", []), "name", "secretName", "optional"}
        fields = [name for name in fields if name in required or random.random() < CHANCE]
    return {name: draw(random, schema.child(name), schema.name, name) for name in fields}


def candidate(random: Random, spec: Schema) -> Json:
    container = spec.at(("containers", 0))
    main = draw(random, container) | {"command": ["sh", "-c", LOOK, "sh"], "volumeMounts": draw(random, container.child("volumeMounts"))}
    kinds = {name: random.choice(SOURCES) for name in VOLUMES}
    volumes = {name: {kind: draw(random, spec.at(("volumes", 0, kind)))} for name, kind in kinds.items()}
    rest = draw(random, spec)
    if "runAsGroup" in rest.get("securityContext", {}):
        rest["securityContext"].setdefault("runAsUser", random.choice(IDS))  # containerd 1.6 refuses a sandbox with only a group.
    return table.manifest("random", {"c": main, "volumes": volumes, "spec": rest, "metadata": {"labels": {"app": "x"}}})


def remove(pod: Json, field: str) -> bool:
    """Removes a field such as `spec.containers[0].env[1].name`, or its closest parent that exists. The container itself must stay."""
    parent: Any = None
    current: Any = pod
    last: Any = None
    for word in re.findall(r"[^.\[\]]+", field):
        key = int(word) if word.isdigit() else word
        if key not in (range(len(current)) if isinstance(current, list) else current if isinstance(current, dict) else ()):
            break
        parent, last, current = current, key, current[key]
    if parent is None or any(current is kept for kept in (pod["spec"], pod["spec"]["containers"], pod["spec"]["containers"][0])):
        return False
    del parent[last]
    return True


class Generator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.spec = find(cluster.call("GET", "/openapi/v3/api/v1")[1]["components"]["schemas"], "v1", "Pod").child("spec")

    def row(self, seed: int) -> Json:
        random = Random(seed)
        for _ in range(100):
            pod = candidate(random, self.spec)
            del pod["spec"]["nodeName"]
            while (response := self.cluster.call("POST", path("Pod", "default") + "?dryRun=All", pod))[0] == 422:
                if not remove(pod, response[1]["details"]["causes"][0]["field"]):
                    break
            if response[0] == 201:
                return {"spec": pod["spec"], "metadata": {"labels": pod["metadata"]["labels"]}, "steps": STEPS}
        raise LookupError(f"the API refuses every pod of the seed {seed}: {response}")
