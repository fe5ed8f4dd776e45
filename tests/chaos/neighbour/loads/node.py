"""Loads that a node's daemon and its DNS server work for."""

from api import Object, until
from trial import is_ready

from neighbour import objects
from neighbour.episode import Episode, load
from neighbour.sockets import flood, record_responses
from neighbour.verdict import Outcome

# A pod's own CPU is for quotas to limit. The subject here is the work that it causes in the daemons.
LIMITED = {"requests": {"cpu": "10m"}, "limits": {"cpu": "200m", "memory": "128Mi"}}


def start_all(it: Episode, pods: list[Object]) -> None:
    def was_tried(pod: Object) -> bool:
        return is_ready(pod) or "CreateContainerConfigError" in str(pod["status"])

    for pod in [pod for pod in pods if it.create(pod)]:
        it.expect("the pod to start", it.tenant.path("Pod", pod["metadata"]["name"]), was_tried)


@load
def env_files(it: Episode) -> None:
    """Each variable is optional and absent from a file of empty lines."""
    write = objects.container(f"yes '' | head -c {it.size('bytes', 1_000_000, 4_000_000)} > /tmp/env", "write")
    source = {"volumeName": "tmp", "path": "env", "optional": True}
    env = [{"name": f"V{n}", "valueFrom": {"fileKeyRef": source | {"key": f"K{n}"}}} for n in range(it.size("variables", 500, 6000))]
    start_all(it, [it.pod(objects.container(env=env), f"-{index}", initContainers=[write]) for index in range(it.size("pods", 2, 4))])
    it.hold()


@load
def many_volumes(it: Episode) -> None:
    """Each holds the same ConfigMap, which keeps changing."""
    data = {f"key-{index}": "x" * 100 for index in range(it.size("keys", 10, 100))}
    it.prepare(objects.manifest("ConfigMap", it.name, data=data))
    names = [f"v{index}" for index in range(it.size("volumes", 50, 300))]
    main = objects.container(volumeMounts=[{"name": name, "mountPath": f"/mnt/{name}"} for name in names])
    start_all(it, [it.pod(main, volumes=[{"name": name, "configMap": {"name": it.name}} for name in names])])
    for turn in it.turns(1):
        it.api.write("PATCH", it.tenant.path("ConfigMap", it.name), {"data": {"key-0": str(turn)}})


@load
def exec_probes(it: Episode) -> None:
    probe = {"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 30}
    names = [f"c{index}" for index in range(it.size("containers", 4, 16))]
    start_all(it, [it.pod(containers=[objects.container(name=name, readinessProbe=probe, livenessProbe=probe) for name in names])])
    it.hold()


@load
def log_flood(it: Episode) -> None:
    """A container prints without a pause, and clients follow its log without reading."""
    line = "x" * it.choice("line", (1, 100, 20_000))
    pod = it.start(it.pod(objects.container(f"exec yes {line}", resources=LIMITED)))
    record_responses(it, flood(it, it.size("followers", 20, 300), it.server.head("GET", f"{pod}/log?follow=true", {})))
    it.hold()


@load
def dns_flood(it: Episode) -> None:
    """Names of the cluster's own domain: a Service, and absent ones that no cache has."""
    domain = f"{it.tenant.name}.svc.cluster.local."
    types = " ".join(["-type=a", "-type=aaaa", "-type=srv", "-type=txt"])
    loop = f"while :; do nslookup {types} n$RANDOM.{domain} > /dev/null; nslookup -type=a web.{domain} | grep Name; done"
    script = f"for _ in $(seq {it.size('clients', 4, 32)}); do {loop} & done; wait"
    pod = it.start(it.pod(objects.container(script, resources=LIMITED)))
    until("a resolved name", lambda: "Name" in it.api.text(f"{pod}/log?tailLines=1"))
    it.record(Outcome.ACCEPTED)
    it.hold()
