"""The objects that both tenants use. Pods comply with the Pod Security Standard `restricted`."""

import trial
from api import Object

VERSIONS = {
    "Deployment": "apps/v1",
    "ReplicaSet": "apps/v1",
    "Lease": "coordination.k8s.io/v1",
    "PodDisruptionBudget": "policy/v1",
    "Ingress": "networking.k8s.io/v1",
    "NetworkPolicy": "networking.k8s.io/v1",
    "ResourceClaim": "resource.k8s.io/v1",
}
PORT = 8080


def manifest(kind: str, name: str, **fields: object) -> Object:
    return {"apiVersion": VERSIONS.get(kind, "v1"), "kind": kind, "metadata": {"name": name, "labels": {"app": name}}, **fields}


def container(script: str = trial.IDLE, name: str = "main", **fields: object) -> Object:
    security = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    mounts = [{"name": "tmp", "mountPath": "/tmp"}]
    return trial.container(script, name, securityContext=security, volumeMounts=mounts) | fields


def pod(name: str, main: Object | None = None, **fields: object) -> Object:
    spec = {
        "containers": [main or container()],
        "volumes": [{"name": "tmp", "emptyDir": {}}],
        "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 1,
    }
    return manifest("Pod", name, spec=spec | fields)


def on(node: str) -> Object:
    return {"kubernetes.io/hostname": node}


def service(name: str, app: str = "web", **fields: object) -> Object:
    return manifest("Service", name, spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": PORT}], **fields})


def rule(host: str, backend: str = "web", path: str = "/") -> Object:
    """An empty `host` matches every host."""
    paths = [{"path": path, "pathType": "Prefix", "backend": {"service": {"name": backend, "port": {"number": 80}}}}]
    return {"http": {"paths": paths}} | ({"host": host} if host else {})


def ingress(name: str, rules: list[Object], **fields: object) -> Object:
    return manifest("Ingress", name, spec={"ingressClassName": "caravel", "rules": rules, **fields})
