"""Starts and removes the control planes. None has a real node, and all keep their data in memory."""

import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from shutil import copy

from .cluster import Cluster, path
from .world import AUTOSCALER_PERIOD

PEER = Path(__file__).parents[1] / "bench/kubernetes-peer"
# Features that Caravel has, and that are still off by default in the reference's release.
GATES = ["MaxUnavailableStatefulSet", "DeploymentReplicaSetTerminatingReplicas", "ClearingNominatedNodeNameAfterBinding", "HPAConfigurableTolerance"]
SETTINGS = {"horizontal-pod-autoscaler-sync-period": f"{AUTOSCALER_PERIOD}s", "horizontal-pod-autoscaler-downscale-stabilization": "0s"}
LEADER_SECONDS = 6


def run(*command: str | Path, **variables: str) -> str:
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=900)
    if done.returncode:
        raise ChildProcessError(f"{' '.join(map(str, command))} failed: {done.stderr}")
    return done.stdout


@contextmanager
def scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="caravel-twin-") as directory:
        run("mount", "-t", "tmpfs", "-o", "mode=700", "caravel-twin", directory)
        try:
            yield Path(directory)
        finally:
            run("umount", "--lazy", directory)


@contextmanager
def kubernetes(directory: Path, logs: Path, **variables: str) -> Iterator[Cluster]:
    """The variables replace those that kubernetes-peer gets by default."""
    gates = "--feature-gates=" + ",".join(f"{gate}=true" for gate in GATES)
    settings = SETTINGS | {"node-monitor-period": "2s", "pvclaimbinder-sync-period": "3s", "concurrent-daemonset-syncs": "10"}
    no_events = "--runtime-config=/v1/events=false,events.k8s.io/v1=false"  # They are not compared, and a fifth of all writes.
    defaults = {
        "GOGC": "400", "SCHEDULER_FLAGS": gates, "APISERVER_FLAGS": f"{gates} {no_events} --enable-priority-and-fairness=false",
        "CONTROLLER_FLAGS": " ".join([gates, *(f"--{name}={value}" for name, value in settings.items())]),
    }
    try:
        run(PEER, "up", directory, **defaults | variables)
        yield Cluster(directory / "kubeconfig")
    finally:
        for log in directory.glob("*.log"):
            copy(log, logs / f"kubernetes-{log.name}")
        run(PEER, "down", directory)


@contextmanager
def caravel(directory: Path, logs: Path, servers: int, **variables: str) -> Iterator[Cluster]:
    lab = partial(run, os.environ["CARAVEL"], "lab", CARAVEL_LAB=str(directory), **variables)
    settings = SETTINGS | {"heartbeat-interval": "300", "election-timeout": "3000"}  # A busy machine must not cause an election.
    try:
        with tempfile.TemporaryDirectory() as no_images:
            config = (f"--server-config={name}: {value}" for name, value in settings.items())
            lab("up", "--isolated", f"--servers={servers}", "--nodes=1", "--images", no_images, *config)
        lab("reboot", "--no-start", "node-1")  # A lab must have a node, which would follow every fake Node and Service.
        address = re.findall(r"CARAVEL_SERVERS=\S*?([\d.]+:\d+)", lab("env"))[0]  # The kubeconfig names a load balancer.
        cluster = Cluster(directory / "kubeconfig.yaml", address)
        cluster.call("DELETE", path("Node", name="node-1"))
        yield cluster
    finally:
        for log in directory.glob("logs/server-*.log"):
            copy(log, logs / f"{directory.name}-{log.name}")
        lab("down")


def keep_changing_leader(cluster: Cluster) -> None:
    def change() -> None:
        if cluster.mirrors:
            run(os.environ["CARAVEL"], "member", "transfer-leadership", KUBECONFIG=str(cluster.kubeconfig))
            cluster.leader_changes += 1

    cluster.changes_leader = True
    cluster.repeat(change, LEADER_SECONDS)
