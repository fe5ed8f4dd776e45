"""The lab as its administrator sees it: three servers, two nodes, and one device that tenants may claim."""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from api import Client, Object
from lab import SLOW_ELECTIONS, Lab
from trial import collection

NODES = ("node-1", "node-2")
DEVICE_CLASS = "card"


@dataclass(frozen=True)
class Cluster:
    lab: Lab
    # The names of those that the tenants use.
    servers: list[str]

    @staticmethod
    def create(lab: Lab, images: Path, *, one_server: bool, slow_elections: bool) -> "Cluster":
        archives = lab.work / "images"
        archives.mkdir()
        for name in ("busybox.tar", "nginx.tar"):
            (archives / name).symlink_to((images / name).resolve(strict=True))
        lab.create(len(NODES), f"--images={archives}", *(SLOW_ELECTIONS if slow_elections else ()))
        cluster = Cluster(lab, list(lab.servers)[: 1 if one_server else None])
        pool = {"name": "cards", "generation": 1, "resourceSliceCount": 1}
        cards = {"driver": "card.example.com", "nodeName": NODES[0], "pool": pool, "devices": [{"name": "card-0"}]}
        cluster.add(collection("resource.k8s.io/v1", "DeviceClass"), {"metadata": {"name": DEVICE_CLASS}, "spec": {}})
        cluster.add(collection("resource.k8s.io/v1", "ResourceSlice"), {"metadata": {"name": "cards"}, "spec": cards})
        return cluster

    def add(self, path: str, body: Object) -> None:
        with closing(Client(self.lab.server)) as api:
            api.write("POST", path, body)

    def address(self, host: str) -> str:
        return self.lab.addresses[host]
