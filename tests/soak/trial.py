"""One run of one kind of churn on one node. It creates objects, checks that they work, and deletes them."""

from collections.abc import Callable

from api import Client, Failure, Object, until
from lab import Lab

IMAGE = "busybox:1.36"
IDLE = "trap 'exit 0' TERM; sleep 1000000 & wait"


def container(script: str = IDLE, name: str = "main", **fields: object) -> Object:
    return {"name": name, "image": IMAGE, "command": ["sh", "-c", script], **fields}


def is_ready(pod: Object) -> bool:
    return any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))


def collection(version: str, kind: str, namespace: str = "") -> str:
    scope = f"/namespaces/{namespace}" if namespace else ""
    plural = kind.lower().removesuffix("y") + ("ies" if kind.endswith("y") else "es" if kind.endswith("s") else "s")
    return f"/{'api' if version == 'v1' else 'apis'}/{version}{scope}/{plural}"


class Trial:
    def __init__(self, lab: Lab, namespace: str, node: str, name: str) -> None:
        self.lab, self.namespace, self.node, self.name = lab, namespace, node, name
        self.api = Client(lab.server)
        self.created: list[str] = []

    def create(self, version: str, kind: str, *, namespaced: bool = True, **fields: object) -> str:
        """Creates an object with the trial's name, which is also its label `trial`. Returns its path."""
        path = collection(version, kind, self.namespace if namespaced else "")
        metadata = {"name": self.name, "labels": {"trial": self.name}}
        self.created.append(f"{path}/{self.name}")
        self.api.write("POST", path, {"apiVersion": version, "kind": kind, "metadata": metadata, **fields})
        return self.created[-1]

    def pod_spec(self, *containers: Object, **fields: object) -> Object:
        node = {"kubernetes.io/hostname": self.node}
        return {"nodeSelector": node, "terminationGracePeriodSeconds": 2, "containers": containers or [container()], **fields}

    def pod(self, *containers: Object, **fields: object) -> str:
        return self.create("v1", "Pod", spec=self.pod_spec(*containers, **fields))

    def wait(self, path: str, condition: Callable[[Object], object]) -> Object:
        def check() -> Object:
            found = self.api.get(path)
            if not condition(found):
                raise Failure(f"its status is {found.get('status')}")
            return found

        return until(path, check)

    def logs(self, pod: str, text: str) -> None:
        """Waits until the container `main` has printed `text`."""
        until(f"{text!r} in the log of {pod}", lambda: text in self.api.text(f"{pod}/log?container=main"))

    def passes(self, check: str, main: Object | None = None, **fields: object) -> str:
        """Runs a pod until the shell command `check` has succeeded in it. `main` has more fields of its container."""
        pod = self.pod(container(f"until {check}; do sleep 1; done; echo passed; {IDLE}", **main or {}), **fields)
        self.logs(pod, "passed")
        return pod

    def delete_all(self) -> None:
        while self.created:
            self.api.write("DELETE", f"{self.created.pop()}?propagationPolicy=Background")


Churn = Callable[[Trial], None]
KINDS: list[Churn] = []


def churn(kind: Churn) -> Churn:
    """Registers a kind of churn. It runs on every node in every round, and raises `Failure` if it did not work."""
    KINDS.append(kind)
    return kind
