"""Churn of volumes. Every pod reads or writes its volumes."""

from api import Client, Object, until
from trial import IDLE, Trial, churn, container

DRIVER = "test.example.com"
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
SIZE = {"storage": "1Mi"}


def install_driver(api: Client) -> None:
    driver = {"metadata": {"name": DRIVER}, "spec": {"volumeLifecycleModes": ["Persistent", "Ephemeral"]}}
    api.write("POST", "/apis/storage.k8s.io/v1/csidrivers", driver)


def uses(it: Trial, check: str, sub_paths: dict[str, str] | None = None, **sources: Object) -> None:
    """Mounts each source at /NAME, and its entry of `sub_paths` at /sub/NAME."""
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in sources]
    mounts += [{"name": name, "mountPath": f"/sub/{name}", "subPath": path} for name, path in (sub_paths or {}).items()]
    volumes = [{"name": name, **source} for name, source in sources.items()]
    it.passes(check, {"volumeMounts": mounts}, volumes=volumes, securityContext={"fsGroup": 77})


def claim(it: Trial, **fields: object) -> Object:
    it.create("v1", "PersistentVolumeClaim", spec={"accessModes": ["ReadWriteOnce"], "resources": {"requests": SIZE}, **fields})
    return {"persistentVolumeClaim": {"claimName": it.name}}


@churn
def empty_dirs(it: Trial) -> None:
    check = "head -c 200000 /dev/zero | tee /sub/disk/file /memory/file > /written && test -s /disk/part/file"
    uses(it, check, {"disk": "part"}, disk={"emptyDir": {}}, memory={"emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}})


@churn
def api_volumes(it: Trial) -> None:
    it.create("v1", "ConfigMap", data={"key": "value"})
    it.create("v1", "Secret", stringData={"password": "value"})
    labels = {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}
    projected = {"sources": [{"secret": {"name": it.name}}, {"serviceAccountToken": {"path": "token"}}, labels]}
    check = "cat /config/key /sub/config /secret/password /all/password /all/token /all/labels > /dev/null"
    config, secret = {"configMap": {"name": it.name}}, {"secret": {"secretName": it.name}}
    uses(it, check, {"config": "key"}, config=config, secret=secret, all={"projected": projected})


@churn
def local_path(it: Trial) -> None:
    uses(it, "head -c 200000 /dev/zero > /data/file", data=claim(it))


@churn
def csi_inline(it: Trial) -> None:
    uses(it, "echo rows > /data/file", data={"csi": {"driver": DRIVER}})


@churn
def csi_claim(it: Trial) -> None:
    """The trial is the driver's provisioner and attacher."""
    volume = {"accessModes": ["ReadWriteOnce"], "capacity": SIZE, "csi": {"driver": DRIVER, "volumeHandle": it.name, "fsType": "ext4"}}
    it.create("v1", "PersistentVolume", namespaced=False, spec={**volume, "claimRef": {"namespace": it.namespace, "name": it.name}})
    source = claim(it, storageClassName="", volumeName=it.name)
    mounts = [{"name": "data", "mountPath": "/data", "subPath": "part"}]
    pod = it.pod(container(f"echo rows > /data/file && echo passed; {IDLE}", volumeMounts=mounts), volumes=[{"name": "data", **source}])

    def attached_and_written() -> bool:
        for attachment in it.api.get(ATTACHMENTS)["items"]:
            if attachment["spec"]["source"]["persistentVolumeName"] == it.name and not attachment.get("status", {}).get("attached"):
                it.api.request("PATCH", f"{ATTACHMENTS}/{attachment['metadata']['name']}/status", {"status": {"attached": True}})
        return "passed" in it.api.text(f"{pod}/log")

    until(f"{pod} to write to its volume", attached_and_written)
