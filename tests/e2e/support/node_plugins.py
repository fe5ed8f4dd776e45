"""A small CSI driver and a small device plugin. Messages are read and written by field number, without the node's definitions.

node_plugins.py csi|devices DIRECTORY NODE   serves, and logs its calls to DIRECTORY/calls
node_plugins.py pod-resources                prints POD CONTAINER RESOURCE DEVICE

A file DIRECTORY/fault.NAME makes the volume or device NAME misbehave.
"""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

KUBELET = "/var/lib/kubelet"


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def message(*fields):
    """Of (number, value) pairs."""
    out = b""
    for number, value in fields:
        if isinstance(value, int):
            out += varint(number << 3) + varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            out += varint(number << 3 | 2) + varint(len(data)) + data
    return out


class Fields:
    def __init__(self, data):
        self.data, self.pairs = data, []
        while self.data:
            key, value = self.varint(), self.varint()
            if key & 7 == 2:
                value, self.data = self.data[:value], self.data[value:]
            self.pairs.append((key >> 3, value))

    def varint(self):
        first, self.data = self.data[0], self.data[1:]
        return first if first < 128 else first & 127 | self.varint() << 7

    def all(self, number):
        return [value for key, value in self.pairs if key == number]

    def text(self, number):
        return b"".join(self.all(number)).decode()

    def each(self, number):
        return [Fields(it) for it in self.all(number)]

    def map(self, *numbers):
        return " ".join(f"{it.text(1)}={it.text(2)}" for number in numbers for it in self.each(number))


def serve(path, service, methods):
    def handler(name, method):
        kind = grpc.unary_stream_rpc_method_handler if name == "ListAndWatch" else grpc.unary_unary_rpc_method_handler
        return kind(lambda request, context: method(Fields(request), context))

    handlers = grpc.method_handlers_generic_handler(service, {name: handler(name, it) for name, it in methods.items()})
    server = grpc.server(ThreadPoolExecutor(16), [handlers])
    os.makedirs(os.path.dirname(path), exist_ok=True)
    server.add_insecure_port(f"unix://{path}")
    server.start()
    return server


def ask(path, method, request):
    # As Go's clients do, which name the socket as the authority.
    with grpc.insecure_channel(f"unix://{path}", [("grpc.default_authority", path)]) as channel:
        return Fields(channel.unary_unary(method)(request, timeout=20, wait_for_ready=True))


def log(*words):
    with open(Path(sys.argv[2], "calls"), "a", encoding="utf-8") as file:
        print(sys.argv[3], *words, file=file)


def fault(name):
    file = Path(sys.argv[2], f"fault.{name}")
    return file.read_text().strip() if file.exists() else ""


def bind(source, target):
    if subprocess.run(["mountpoint", "-q", target], check=False).returncode:
        Path(target).mkdir(exist_ok=True) if os.path.isdir(source) else Path(target).touch()
        subprocess.run(["mount", "--bind", source, target], check=True)


def csi():
    def data(volume):
        path = Path(sys.argv[2], "volumes", volume)
        if not path.exists():
            path.mkdir(parents=True)
        return path

    def stage(it, context):
        log("stage", it.text(1), it.map(2, 5))
        while fault(it.text(1)) == "hang":
            time.sleep(0.1)
        if fault(it.text(1)) == "refuse":
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no such disk")
        if not it.each(4)[0].all(1):
            bind(data(it.text(1)), it.text(3))
        return b""

    def publish(it, _):
        log("publish", it.text(1), it.map(7, 8))
        is_staged = it.text(3) and not it.each(5)[0].all(1)
        bind(it.text(3) if is_staged else data(it.text(1)), it.text(4))
        return b""

    def unmount(verb):
        def method(it, _):
            log(verb, it.text(1))
            if fault(it.text(1)) != "lie":
                subprocess.run(["umount", "-q", it.text(2)], check=False)
            return b""

        return method

    def expand(it, _):
        log("expand", it.text(1), it.each(3)[0].all(1)[0])
        return b""

    zone = message((1, message((1, "test.example.com/zone"), (2, sys.argv[3]))))
    features = message(*((1, message((1, message((1, number))))) for number in (1, 2, 3)))
    socket = f"{KUBELET}/plugins/test/csi.sock"
    node = {
        "NodeGetInfo": lambda *_: message((1, f"id-{sys.argv[3]}"), (2, 5), (3, zone)),
        "NodeGetCapabilities": lambda *_: features,
        "NodeStageVolume": stage,
        "NodePublishVolume": publish,
        "NodeUnpublishVolume": unmount("unpublish"),
        "NodeUnstageVolume": unmount("unstage"),
        "NodeExpandVolume": expand,
        "NodeGetVolumeStats": lambda *_: message((1, message((1, 300), (2, 1000), (3, 700), (4, 1)))),
    }
    registration = {
        "GetInfo": lambda *_: message((1, "CSIPlugin"), (2, "test.example.com"), (3, socket), (4, "1.0.0")),
        "NotifyRegistrationStatus": lambda *_: b"",
    }
    servers = [
        serve(socket, "csi.v1.Node", node),
        serve(f"{KUBELET}/plugins_registry/test.sock", "pluginregistration.Registration", registration),
    ]
    servers[0].wait_for_termination()


def devices():
    def watch(_, context):
        last = None
        while context.is_active():
            now = message(*((1, message((1, it), (2, fault(it) or "Healthy"))) for it in "abc"))
            if now != last:
                yield now
            last = now
            time.sleep(0.1)

    def allocate(it, _):
        ids = b",".join(it.each(1)[0].all(1)).decode()
        log("allocate", ids)
        env, device = message((1, "WIDGETS"), (2, ids)), message((1, "/dev/widget"), (2, "/dev/zero"), (3, "rw"))
        mount, cdi = message((1, "/driver"), (2, sys.argv[2]), (3, 1)), message((1, "example.com/widget=all"))
        return message((1, message((1, env), (2, mount), (3, device), (5, cdi))))

    methods = {
        "GetDevicePluginOptions": lambda *_: message((1, 1), (2, 1)),
        "ListAndWatch": watch,
        "GetPreferredAllocation": lambda it, _: message((1, message((1, max(it.each(1)[0].all(1)))))),
        "Allocate": allocate,
        "PreStartContainer": lambda it, _: log("prestart", it.text(1)) or b"",
    }
    socket = f"{KUBELET}/device-plugins/widget.sock"
    while True:
        server = serve(socket, "v1beta1.DevicePlugin", methods)
        request = message((1, "v1beta1"), (2, "widget.sock"), (3, "example.com/widget"))
        try:
            ask(f"{KUBELET}/device-plugins/kubelet.sock", "/v1beta1.Registration/Register", request)
        except grpc.RpcError:
            # A node that starts after the plugin removes its socket, and then cannot call back.
            if os.path.exists(socket):
                raise
        while os.path.exists(socket):
            time.sleep(0.1)
        server.stop(0).wait()


def pod_resources():
    for pod in ask(f"{KUBELET}/pod-resources/kubelet.sock", "/v1.PodResourcesLister/List", b"").each(1):
        for container in pod.each(3):
            for device in container.each(2):
                print(pod.text(1), container.text(1), device.text(1), device.text(2))


if __name__ == "__main__":
    {"csi": csi, "devices": devices, "pod-resources": pod_resources}[sys.argv[1]]()
