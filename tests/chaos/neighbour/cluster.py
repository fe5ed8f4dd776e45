"""The lab as its administrator sees it: three servers, two nodes, and one device that tenants may claim."""

import json
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from api import Client, Object
from lab import SLOW_ELECTIONS, Lab, run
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
        bridge = json.loads(run("ip", "-json", "route", "get", cluster.address(NODES[0])))[0]["dev"]
        run("ip", "address", "add", f"{cluster.stranger}/24", "dev", bridge)
        pool = {"name": "cards", "generation": 1, "resourceSliceCount": 1}
        cards = {"driver": "card.example.com", "nodeName": NODES[0], "pool": pool, "devices": [{"name": "card-0"}]}
        cluster.add(collection("resource.k8s.io/v1", "DeviceClass"), {"metadata": {"name": DEVICE_CLASS}, "spec": {}})
        cluster.add(collection("resource.k8s.io/v1", "ResourceSlice"), {"metadata": {"name": "cards"}, "spec": cards})
        return cluster

    def add(self, path: str, body: Object) -> None:
        with closing(Client(self.lab.server)) as api:
            api.write("POST", path, body)

    @property
    def stranger(self) -> str:
        """A second address on the lab's bridge, for the floods of the Ingress proxy, whose shares go by address."""
        return self.address(NODES[0]).rpartition(".")[0] + ".250"

    def address(self, host: str) -> str:
        return self.lab.addresses[host]
