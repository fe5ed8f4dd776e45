"""Churn of pods, devices and Services."""

import random
import time

from api import Object
from trial import IDLE, Trial, churn, container, is_ready

WEB = "mkdir -p /tmp/web; echo served > /tmp/web/index.html; httpd -p 8080 -h /tmp/web"


def restarts(pod: Object) -> int:
    return sum(it["restartCount"] for it in pod["status"].get("containerStatuses", []))


@churn
def sidecar_probes_and_hooks(it: Trial) -> None:
    main = container(
        f"{WEB}; {IDLE}",
        readinessProbe={"httpGet": {"port": 8080}, "periodSeconds": 1},
        startupProbe={"exec": {"command": ["true"]}, "periodSeconds": 1, "failureThreshold": 100},
        lifecycle={hook: {"exec": {"command": ["true"]}} for hook in ("postStart", "preStop")},
        resources={"limits": {"cpu": "100m", "memory": "64Mi"}},
    )
    init = [container("true", "init"), container(name="sidecar", restartPolicy="Always")]
    it.wait(it.pod(main, initContainers=init, shareProcessNamespace=True), is_ready)


@churn
def crashing(it: Trial) -> None:
    it.wait(it.pod(container("exit 1"), container(name="unstartable", command=["/missing"])), restarts)


@churn
def job(it: Trial) -> None:
    template = {"spec": it.pod_spec(container("true"), restartPolicy="Never")}
    it.wait(it.create("batch/v1", "Job", spec={"template": template}), lambda job: job.get("status", {}).get("succeeded"))


@churn
def force_deleted(it: Trial) -> None:
    pod = it.pod(container("exec sleep 1000000"))
    it.wait(pod, is_ready)
    it.api.write("DELETE", f"{pod}?gracePeriodSeconds=0")


@churn
def deleted_while_starting(it: Trial) -> None:
    pod = it.pod(nodeName=it.node)
    time.sleep(random.uniform(0, 0.1))
    it.api.write("DELETE", f"{pod}?gracePeriodSeconds={random.choice([0, 1])}")


@churn
def never_starting(it: Trial) -> None:
    pod = it.pod(container(image=it.name, imagePullPolicy="Never"))
    it.wait(pod, lambda pod: "ErrImageNeverPull" in str(pod["status"]))


@churn
def device_plugin(it: Trial) -> None:
    """A Deployment, because a node rejects a pod that arrives while the plugin is down."""
    probe = {"exec": {"command": ["sh", "-c", 'test -c /dev/widget -a "$FROM_CDI" = yes']}, "periodSeconds": 1}
    main = container(readinessProbe=probe, resources={"limits": {"example.com/widget": 1}})
    labels = {"trial": it.name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": it.pod_spec(main)}}
    it.wait(it.create("apps/v1", "Deployment", spec=spec), lambda deployment: deployment.get("status", {}).get("readyReplicas"))


@churn
def user_namespace(it: Trial) -> None:
    it.passes("grep -q 65536 /proc/self/uid_map", hostUsers=False, shareProcessNamespace=True)


@churn
def external_runtime(it: Trial) -> None:
    it.create("node.k8s.io/v1", "RuntimeClass", namespaced=False, handler="crun")
    probe = {"exec": {"command": ["true"]}, "periodSeconds": 1}
    it.wait(it.pod(container(readinessProbe=probe), runtimeClassName=it.name), is_ready)


@churn
def resource_claim(it: Trial) -> None:
    it.create("resource.k8s.io/v1", "DeviceClass", namespaced=False, spec={})
    request = {"name": "it", "exactly": {"deviceClassName": it.name}}
    it.create("resource.k8s.io/v1", "ResourceClaimTemplate", spec={"spec": {"devices": {"requests": [request]}}})
    claims = [{"name": "gadget", "resourceClaimTemplateName": it.name}]
    it.passes('test -n "$GADGET_it"', {"resources": {"claims": [{"name": "gadget"}]}}, resourceClaims=claims)


@churn
def service(it: Trial) -> None:
    """The pod calls itself by the Service's name, under a NetworkPolicy."""
    own = {"matchLabels": {"trial": it.name}}
    ports = [{"port": 80, "targetPort": 8080}]
    it.create("v1", "Service", spec={"type": "NodePort", "selector": own["matchLabels"], "ports": ports, "sessionAffinity": "ClientIP"})
    it.create("networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": own, "ingress": [{"ports": [{"port": 8080}]}]})
    host_port = {"containerPort": 8080, "hostPort": random.randrange(20000, 30000)}
    it.passes(f"{WEB}; timeout 3 wget -qO- http://{it.name}.{it.namespace} | grep served", {"ports": [host_port]})
