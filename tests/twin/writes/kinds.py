"""The kinds that both servers store, with what discovery and OpenAPI say about them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

from ..cluster import Cluster, Json
from . import custom, schema
from .document import Path, at
from .samples import SAMPLES
from .schema import Schema

SUBRESOURCES = {"status": 3, "scale": 2, "binding": 1, "eviction": 1, "ephemeralcontainers": 1, "resize": 1, "approval": 2, "finalize": 1}  # With weights.
# A second version of a kind has a name of its own in patterns.
KEYS = {("events.k8s.io/v1", "Event"): "event.events", ("autoscaling/v1", "HorizontalPodAutoscaler"): "horizontalpodautoscaler.v1"}
# These change what happens to other kinds, so their sequences run while no others do.
ALONE = {"PriorityClass", "ServiceCIDR"}
UNCOMPARED: dict[str, list[Path]] = {
    "CertificateSigningRequest": [("spec", name) for name in ("username", "groups", "extra", "uid")],  # The administrators differ.
    "CustomResourceDefinition": [("status", "conditions"), ("status", "acceptedNames"), ("status", "observedGeneration")],
    "APIService": [("status",)],
}


def is_established(crd: Json) -> bool:
    is_served = any(each["type"] == "Established" and each["status"] == "True" for each in at(crd, ("status", "conditions")) or [])
    is_finalized = "customresourcecleanup.apiextensions.k8s.io" not in crd["metadata"].get("finalizers", [])
    return is_served and is_finalized and crd["status"]["acceptedNames"] == crd["spec"]["names"]


def is_probed(service: Json) -> bool:
    return any((each.get("reason") == "Local") == (not service["spec"].get("service")) for each in at(service, ("status", "conditions")) or [])


# kube-apiserver has controllers of its own for these kinds. So Caravel's run too, and each write waits for both.
RECONCILED = {"CustomResourceDefinition": is_established, "APIService": is_probed}


@dataclass(frozen=True)
class Kind:
    key: str
    api_version: str
    name: str
    plural: str
    namespace: str
    schema: Schema = field(compare=False)
    samples: list[Json] = field(compare=False)
    subresources: list[str] = field(compare=False)

    @property
    def object_name(self) -> str:
        return str(at(self.samples[0], ("metadata", "name")) or "x")

    @property
    def is_custom(self) -> bool:
        return self.api_version.startswith(custom.GROUP)

    @property
    def other_version(self) -> str:
        return f"{custom.GROUP}/v2" if self.is_custom else ""

    @property
    def uncompared(self) -> list[Path]:
        return UNCOMPARED.get(self.name, [])

    @property
    def is_reconciled(self) -> Callable[[Json], bool] | None:
        return RECONCILED.get(self.name)

    def url(self, api_version: str = "", subresource: str = "") -> str:
        within = f"/namespaces/{self.namespace}" if self.namespace else ""
        return f"/{root(api_version or self.api_version)}{within}/{self.plural}/{self.object_name}/{subresource}".rstrip("/")


def root(api_version: str) -> str:
    return "api/v1" if api_version == "v1" else f"apis/{api_version}"


def key(api_version: str, name: str) -> str:
    return KEYS.get((api_version, name), name.lower())


def namespace(api_version: str, name: str) -> str:
    return key(api_version, name).replace(".", "-")


@cache
def fetch(cluster: Cluster, url: str) -> Json:
    code, answer = cluster.call("GET", url)
    if code != 200:
        raise ConnectionError(f"GET {url}: {answer}")
    return answer


def load(reference: Cluster, api_version: str, name: str) -> Kind:
    resources = fetch(reference, f"/{root(api_version)}")["resources"]
    main = next(each for each in resources if each["kind"] == name and "/" not in each["name"])
    served = {each["name"] for each in resources} if name not in RECONCILED else set()
    subresources = [sub for sub, weight in SUBRESOURCES.items() if f"{main['name']}/{sub}" in served for _ in range(weight)]
    definitions = fetch(reference, f"/openapi/v3/{root(api_version)}")["components"]["schemas"]
    within = namespace(api_version, name) if main["namespaced"] else ""
    found = schema.find(definitions, api_version, name)
    return Kind(key(api_version, name), api_version, name, main["name"], within, found, SAMPLES[api_version, name], subresources)


def without_sample(reference: Cluster) -> list[str]:
    versions = ["v1", *(group["preferredVersion"]["groupVersion"] for group in fetch(reference, "/apis")["groups"])]
    resources = [(version, each) for version in versions for each in fetch(reference, f"/{root(version)}")["resources"]]
    stored = [(version, each["kind"]) for version, each in resources if "update" in each["verbs"] and "/" not in each["name"]]
    return [name for version, name in stored if (version, name) not in SAMPLES and not version.startswith(custom.GROUP)]
