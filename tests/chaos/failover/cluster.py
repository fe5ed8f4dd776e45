"""A lab of one server and three nodes, and its faults. Each node has a replica of the GlusterFS volume, which fails with it."""

import os
from contextlib import closing
from enum import Enum
from pathlib import Path

from api import Client, until
from lab import E2E, NODES, Lab, run

SERVER = "server-1"


class Fault(Enum):
    POWER_CUT = "power cut"
    ISOLATION = "partition from every host"
    # With these three, the old instance still reaches its volume.
    SERVER_PARTITION = "partition from the server"
    FROZEN_DAEMON = "frozen daemon"
    KILLED_DAEMON = "killed daemon"


def manifest(name: str) -> str:
    return Path(__file__).with_name(name).read_text()


class Cluster:
    def __init__(self, lab: Lab, *flags: str) -> None:
        self.lab = lab
        lab.create(len(NODES), f"--images={os.environ['POSTGRES_IMAGES']}", *flags, servers=1)
        self.gluster("gluster_up", *NODES)
        self.apply(self.gluster("gluster_class", "replicated"))

    def kubectl(self, *arguments: str) -> str:
        return run(*self.lab.kubectl(*arguments))

    def apply(self, objects: str) -> None:
        run(*self.lab.kubectl("apply", "--validate=false", "--filename=-"), stdin=objects)

    def gluster(self, *command: str) -> str:
        script = 'lab() { "$CARAVEL" lab "$1" --dir "$LAB" "${@:2}"; }; source "$0"; "$@"'
        return run("env", f"CARAVEL={self.lab.program}", f"LAB={self.lab.dir}", "bash", "-ec", script, E2E / "gluster.bash", *command)

    def is_schedulable(self, node: str) -> bool:
        with closing(Client(self.lab.server)) as api:
            return not api.get(f"/api/v1/nodes/{node}")["spec"].get("taints")

    def inject(self, fault: Fault, node: str) -> None:
        match fault:
            case Fault.POWER_CUT:
                self.lab.command("power-off", node)
            case Fault.ISOLATION:
                # Unlike `lab isolate`, this lets the test's client reach the old instance.
                for host in sorted({SERVER, *NODES} - {node}):
                    self.lab.command("cut", node, host)
            case Fault.SERVER_PARTITION:
                self.lab.command("cut", node, SERVER)
            case Fault.FROZEN_DAEMON:
                self.lab.command("pause", node)
            case Fault.KILLED_DAEMON:
                self.lab.command("kill", node)

    def repair(self, fault: Fault, node: str) -> None:
        match fault:
            case Fault.POWER_CUT:
                self.lab.command("start", node)
                self.gluster("gluster_start", node)
            case Fault.ISOLATION | Fault.SERVER_PARTITION:
                self.lab.command("heal")
            case Fault.FROZEN_DAEMON:
                self.lab.command("resume", node)
            case Fault.KILLED_DAEMON:
                self.lab.command("start", node)
        until(f"{node} to lose its taints", lambda: self.is_schedulable(node))
        if fault in (Fault.POWER_CUT, Fault.ISOLATION):
            until("GlusterFS to heal", self.is_healed, 300)

    def is_healed(self) -> bool:
        self.gluster("gluster_healed")
        return True
