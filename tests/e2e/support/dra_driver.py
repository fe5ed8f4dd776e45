"""A small DRA driver. It publishes the devices a (small) and b (large), and gives a container the variable GADGET_<request>.

dra_driver.py v1|v1beta1 DIRECTORY NODE   serves that protocol, and logs its calls to DIRECTORY/calls

It calls the API with DIRECTORY/kubeconfig. A file DIRECTORY/fault.CLAIM makes it misbehave for that claim.
"""

import json
import subprocess
import sys
import time
from pathlib import Path

import grpc
from node_plugins import KUBELET, Fields, fault, log, message, serve

DRIVER = "gadget.example.com"
VERSION, DIRECTORY, NODE = sys.argv[1:]


def kubectl(*arguments: str, text: str = "") -> str:
    command = ["kubectl", f"--kubeconfig={DIRECTORY}/kubeconfig", f"--cache-dir={DIRECTORY}/cache", *arguments]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def publish() -> None:
    devices = [
        {"name": name, "attributes": {"firmware": {"version": firmware}}, "capacity": {"memory": {"value": memory}}}
        for name, firmware, memory in [("a", "1.9.0", "1Gi"), ("b", "1.10.0", "8Gi")]
    ]
    pool = {"name": NODE, "generation": 1, "resourceSliceCount": 1}
    spec = {"driver": DRIVER, "nodeName": NODE, "pool": pool, "devices": devices}
    piece = {"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": NODE}, "spec": spec}
    kubectl("apply", "--validate=false", "--filename=-", text=json.dumps(piece))


def cdi_file(uid: str) -> Path:
    Path("/var/run/cdi").mkdir(exist_ok=True)
    return Path(f"/var/run/cdi/{uid}.json")


def prepare(request: Fields, _: grpc.ServicerContext) -> bytes:
    namespace, uid, name = (request.each(1)[0].text(number) for number in (1, 2, 3))
    log("prepare", name)
    while fault(name) == "hang":
        time.sleep(0.1)
    if fault(name) == "refuse":
        return message((1, message((1, uid), (2, message((2, "the gadget is on fire"))))))
    if fault(name) == "nonsense":
        return b"\xff" * 16
    claim = json.loads(kubectl("get", "--raw", f"/apis/resource.k8s.io/v1/namespaces/{namespace}/resourceclaims/{name}"))
    edits, devices = [], []
    for result in claim["status"]["allocation"]["devices"]["results"]:
        variable, cdi = f"GADGET_{result['request'].replace('-', '_')}={result['device']}", f"{uid}-{result['device']}"
        edits.append({"name": cdi, "containerEdits": {"env": [variable]}})
        devices.append((1, message((1, result["request"]), (2, NODE), (3, result["device"]), (4, f"{DRIVER}/claim={cdi}"))))
    cdi_file(uid).write_text(json.dumps({"cdiVersion": "0.6.0", "kind": f"{DRIVER}/claim", "devices": edits}))
    return message((1, message((1, uid), (2, message(*devices)))))


def unprepare(request: Fields, _: grpc.ServicerContext) -> bytes:
    uid, name = (request.each(1)[0].text(number) for number in (2, 3))
    log("release", name)
    cdi_file(uid).unlink(missing_ok=True)
    return message((1, message((1, uid), (2, b""))))


def main() -> None:
    socket = f"{KUBELET}/plugins/{DRIVER}/dra.sock"
    plugin = {"NodePrepareResources": prepare, "NodeUnprepareResources": unprepare}
    registration = {
        "GetInfo": lambda *_: message((1, "DRAPlugin"), (2, DRIVER), (3, socket), (4, f"{VERSION}.DRAPlugin")),
        "NotifyRegistrationStatus": lambda *_: b"",
    }
    servers = [
        serve(socket, f"k8s.io.kubelet.pkg.apis.dra.{VERSION}.DRAPlugin", plugin),
        serve(f"{KUBELET}/plugins_registry/{DRIVER}.sock", "pluginregistration.Registration", registration),
    ]
    publish()
    servers[0].wait_for_termination()


main()
