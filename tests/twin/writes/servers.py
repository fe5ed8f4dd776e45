"""Starts the two API servers, and keeps controllers away from their objects."""

import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from .. import planes
from ..cluster import Cluster, path
from . import custom, kinds
from .samples import SAMPLES

# Features with fields that Caravel serves, and that are still off by default in the reference's release.
GATES = planes.GATES + """
    ClusterTrustBundle ClusterTrustBundleProjection ContainerRestartRules ContainerStopSignals DRAConsumableCapacity DRADeviceBindingConditions
    DRADeviceTaints DRAExtendedResource DRAPartitionableDevices EnvFiles HostnameOverride HPAScaleToZero ImageVolume MutableCSINodeAllocatableCount
    RelaxedServiceNameValidation ResourceHealthStatus CoordinatedLeaderElection CrossNamespaceVolumeDataSource
""".split()
HOOK = "CARAVEL_TEST_FAULTS"  # See proto/runtime/supervisor/src/faults.rs.
WRITERS = ["controllers", "scheduler", "autoscaler", "metrics-gathering", "acme", "volume-operations"]


def start(stack: ExitStack, logs: Path, is_self_check: bool) -> tuple[Cluster, Cluster]:
    """Returns the subject and the reference."""
    if not is_self_check and HOOK.encode() not in Path(os.environ["CARAVEL"]).read_bytes():
        raise SystemExit(f"{os.environ['CARAVEL']} cannot stop its controllers: build it with --features test-hooks")
    work = stack.enter_context(planes.scratch())
    flags = f"--feature-gates={','.join(f'{gate}=true' for gate in GATES)} --enable-priority-and-fairness=false"
    flags += " --runtime-config=coordination.k8s.io/v1beta1=true"  # CoordinatedLeaderElection needs it.
    reference = stack.enter_context(planes.kubernetes(work / "kubernetes", logs, API_ONLY="1", APISERVER_FLAGS=flags))
    if is_self_check:
        (logs / "second").mkdir(exist_ok=True)
        port = str(int(os.environ.get("PORT", 26443)) + 3)
        subject = stack.enter_context(planes.kubernetes(work / "second", logs / "second", API_ONLY="1", APISERVER_FLAGS=flags, PORT=port))
    else:
        subject = stack.enter_context(planes.caravel(work / "lab", logs, 1, **{HOOK: "/var/lib/caravel/faults"}))
    for cluster in (subject, reference):
        prepare(cluster)
    return subject, reference


def wait_for(subject: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError:
            pass  # The server is starting.
        time.sleep(0.2)
    raise TimeoutError(f"waited five minutes for {subject}")


def prepare(cluster: Cluster) -> None:
    """Each kind gets a namespace, so that its sequences can run beside those of other kinds."""
    for definition in custom.DEFINITIONS:
        cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    for kind in SAMPLES:
        cluster.create(path("Namespace"), {"metadata": {"name": kinds.namespace(*kind)}})
    for name in ("default", "a", "b"):
        cluster.call("POST", path("ServiceAccount", "pod"), {"metadata": {"name": name}})  # Caravel's controller may be faster.
    cluster.create(path("StorageClass"), {"metadata": {"name": "expandable"}, "provisioner": "twin.test/a", "allowVolumeExpansion": True})

    def is_published() -> bool:
        code, answer = cluster.call("GET", "/openapi/v3")
        if code != 200 or f"apis/{custom.GROUP}/v1" not in answer["paths"]:
            return False
        paths = " ".join(cluster.call("GET", f"/openapi/v3/apis/{custom.GROUP}/v1")[1]["paths"])
        return all(definition["spec"]["names"]["plural"] in paths for definition in custom.DEFINITIONS)

    wait_for("the CRDs", is_published)


def stop_controllers(cluster: Cluster) -> None:
    """A test hook holds the components from their start, so the server is restarted. The reference runs without them anyway."""
    lab = cluster.kubeconfig.parent
    faults = lab / "hosts/server-1/lib/faults"
    faults.mkdir()
    for name in WRITERS:
        (faults / f"{name}.stall").touch()
    planes.run(os.environ["CARAVEL"], "lab", "reboot", "server-1", CARAVEL_LAB=str(lab), **{HOOK: "/var/lib/caravel/faults"})
    cluster.local.stale = 0
    wait_for("the restarted server", lambda: cluster.call("GET", f"/apis/{custom.GROUP}/v1/gadgets")[0] == 200)
    # The reference has no default classes.
    for url in (path("StorageClass", name="local-path"), "/apis/networking.k8s.io/v1/ingressclasses/caravel"):
        cluster.call("PATCH", url, {"metadata": {"annotations": None}})
