"""What may change in volumes, claims and the objects of CSI drivers."""

from typing import Any

from ...cluster import Json
from ..pod_samples import CLAIM
from ..samples import VOLUME
from ..write import Write
from .story import cases, meta, node_terms, patch, spec, status

CSI = {"driver": "a", "volumeHandle": "a"}
SECRET = {"name": "a", "namespace": "a"}
BETA_CLASS = "volume.beta.kubernetes.io/storage-class"
ZONE, BETA_ZONE = "topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone"
RENAMED = {
    BETA_ZONE: ZONE, "failure-domain.beta.kubernetes.io/region": "topology.kubernetes.io/region", "beta.kubernetes.io/os": "kubernetes.io/os",
    "beta.kubernetes.io/arch": "kubernetes.io/arch", "beta.kubernetes.io/instance-type": "node.kubernetes.io/instance-type",
}
BOUND = (spec(volumeName="a"), status(phase="Bound", capacity={"storage": "512Mi"}))
DRIVER = {"name": "a", "nodeID": "a", "allocatable": {"count": 1}}


def volume(**fields: Any) -> Json:
    return {"spec": VOLUME | {"csi": CSI} | fields}


def required(*terms: dict[str, str]) -> Json:
    return {"required": node_terms(*terms)}


def size(storage: str) -> Write:
    return spec(resources={"requests": {"storage": storage}})


STORIES = {
    **cases("volume", "persistentvolume", volume(), [
        *(spec(csi={f"{name}SecretRef": SECRET}) for name in ("controllerExpand", "nodeExpand", "nodeStage")),
        spec(csi={"volumeHandle": "b"}), spec(volumeMode="Block"), spec(volumeMode=None), spec(nodeAffinity=required({"a": "a"})),
        spec(capacity={"storage": "2Gi"}), spec(volumeAttributesClassName="a"), spec(volumeAttributesClassName=""),
        status(phase="Bound"), status(phase="Bound", lastPhaseTransitionTime="2020-01-01T00:00:00Z"), status(lastPhaseTransitionTime=None),
    ]),
    **cases("volume-set", "persistentvolume", volume(csi=CSI | {"controllerExpandSecretRef": SECRET}, volumeAttributesClassName="a"), [
        spec(csi={"controllerExpandSecretRef": {"name": "b"}}), spec(csi={"controllerExpandSecretRef": None}),
        spec(volumeAttributesClassName="b"), spec(volumeAttributesClassName=None),
    ]),
    **cases("volume-beta-labels", "persistentvolume", volume(nodeAffinity=required(dict.fromkeys(RENAMED, "a"))), [
        *(spec(nodeAffinity=required({RENAMED[key] if key == renamed else key: "a" for key in RENAMED})) for renamed in RENAMED),
        *(spec(nodeAffinity=required(dict.fromkeys(RENAMED.values(), value))) for value in "ab"), spec(nodeAffinity=None),
    ]),
    **cases("volume-stable-label", "persistentvolume", volume(nodeAffinity=required({ZONE: "a"})), [
        spec(nodeAffinity=required({BETA_ZONE: "a"})), spec(nodeAffinity=required({ZONE: "a"}, {ZONE: "b"})),
    ]),
    **cases("claim", "persistentvolumeclaim", {"spec": CLAIM}, [
        spec(volumeName="a"), spec(storageClassName="a"), spec(storageClassName=""), size("2Gi"), size("1073741824"), spec(volumeMode="Block"),
        spec(accessModes=["ReadOnlyMany"]), spec(volumeAttributesClassName="a"), meta(annotations={BETA_CLASS: "a"}),
        spec(dataSource={"kind": "PersistentVolumeClaim", "name": "a"}), spec(dataSource={"kind": "Unknown", "name": "a"}),
    ]),
    **cases("claim-beta-class", "persistentvolumeclaim", {"metadata": {"annotations": {BETA_CLASS: "a"}}, "spec": CLAIM}, [
        spec(storageClassName="a"), spec(storageClassName="b"), meta(annotations=None), meta(annotations={BETA_CLASS: "b"}),
        *(patch(metadata={"annotations": None}, spec={"storageClassName": name}) for name in "ab"),
    ]),
    **cases("claim-bound", "persistentvolumeclaim", {"spec": CLAIM | {"storageClassName": "expandable"}}, [
        *map(size, ["2Gi", "768Mi", "512Mi", "256Mi", "1073741824"]), spec(volumeName="b"), spec(volumeName=None), spec(storageClassName=None),
        spec(volumeAttributesClassName="a"), spec(volumeAttributesClassName=""), spec(resources={"limits": {"storage": "2Gi"}}),
        status(allocatedResourceStatuses={"storage": "Unknown"}), status(allocatedResources={"a": "1"}), status(capacity={"storage": "-1"}),
    ], BOUND),
    **cases("claim-fixed-size", "persistentvolumeclaim", {"spec": CLAIM | {"storageClassName": "a"}}, [size("2Gi"), size("768Mi")], BOUND),
    **{
        name: story for current in (None, "a") for name, story in cases(
            f"claim-attributes-{'applied' if current else 'pending'}", "persistentvolumeclaim", {"spec": CLAIM | {"volumeAttributesClassName": "a"}},
            [spec(volumeAttributesClassName=name) for name in ("b", "", None)], (*BOUND, status(currentVolumeAttributesClassName=current)),
        ).items()
    },
    **cases("storage-class", "storageclass", {"provisioner": "a"}, [
        patch(parameters={}), patch(parameters={"a": "a"}), patch(reclaimPolicy="Retain"), patch(reclaimPolicy=None), patch(mountOptions=["a"]),
        patch(volumeBindingMode="WaitForFirstConsumer"), patch(allowVolumeExpansion=True),
    ]),
    **cases("csi-driver", "csidriver", {"spec": {}}, [
        spec(attachRequired=False), spec(volumeLifecycleModes=["Ephemeral"]), spec(podInfoOnMount=True), spec(fsGroupPolicy="File"), spec(seLinuxMount=True),
        spec(storageCapacity=True), spec(requiresRepublish=True), spec(tokenRequests=[{"audience": "a"}]), spec(nodeAllocatableUpdatePeriodSeconds=30),
    ]),
    **cases("csi-node", "csinode", {"spec": {"drivers": [DRIVER]}}, [
        spec(drivers=[DRIVER | change]) for change in list[Json]([{"allocatable": {"count": 2}}, {"nodeID": "b"}, {"name": "b"}, {"topologyKeys": ["a"]}])
    ]),
    **cases("attachment", "volumeattachment", {"spec": {"attacher": "a", "nodeName": "a", "source": {"inlineVolumeSpec": volume()["spec"]}}}, [
        spec(source={"inlineVolumeSpec": {"capacity": {"storage": "1073741824"}}}), spec(nodeName="b"), patch("status", metadata={"labels": {"a": "a"}}),
    ]),
}
