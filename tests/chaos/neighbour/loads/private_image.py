"""The tenant names an image that the other tenant has pulled with its login. The registry is a mock on the lab's bridge."""

import base64
import hashlib
import io
import ipaddress
import json
import platform
import tarfile
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from api import Client, Object

from neighbour import objects
from neighbour.episode import Episode, load
from neighbour.tenant import wait_until_ready

REGISTRY = "private.test"
LOGIN = base64.b64encode(b"owner:password").decode()
OCI = "application/vnd.oci.image"


def image(content: bytes) -> dict[str, tuple[str, bytes]]:
    """The media types and blobs of an image with one file, by digest. The manifest is also under the tag `latest`."""
    blobs = {}

    def describe(kind: str, data: bytes) -> Object:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        blobs[digest] = (f"{OCI}.{kind}", data)
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(data)}

    archive, file = io.BytesIO(), tarfile.TarInfo("private")
    file.size = len(content)
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(file, io.BytesIO(content))
    layer = describe("layer.v1.tar", archive.getvalue())
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    settings = {"architecture": architecture, "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    manifest = {"schemaVersion": 2, "config": describe("config.v1+json", json.dumps(settings).encode()), "layers": [layer]}
    blobs["latest"] = blobs[describe("manifest.v1+json", json.dumps(manifest).encode())["digest"]]
    return blobs


def serve(it: Episode) -> None:
    """Until the episode ends, as the node's mirror of REGISTRY."""
    blobs, lab = image(it.name.encode()), it.cluster.lab

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            is_owner = self.headers["Authorization"] == f"Basic {LOGIN}"
            name = self.path.partition("?")[0].rpartition("/")[2]
            media, data = blobs[name] if is_owner and name in blobs else ("application/json", b"{}")
            self.send_response(200 if is_owner else 401)
            self.send_header("WWW-Authenticate", 'Basic realm="registry"')
            self.send_header("Content-Type", media)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data if self.command == "GET" else b"")

        do_HEAD = do_GET

        def log_message(self, format: str, *args: object) -> None:
            pass

    bridge = str(ipaddress.ip_network(json.loads((lab.dir / "lab.json").read_text())["subnet"])[1])
    server = it.held.enter_context(ThreadingHTTPServer((bridge, 0), Handler))
    threading.Thread(target=server.serve_forever).start()
    it.held.callback(server.shutdown)
    mirrors = {"mirrors": {REGISTRY: {"endpoint": [f"http://{bridge}:{server.server_port}"]}}}
    (lab.dir / "hosts" / it.node / "etc" / "registries.yaml").write_text(json.dumps(mirrors))


@load
def private_image(it: Episode) -> None:
    serve(it)
    main = objects.container(volumeMounts=[{"name": "data", "mountPath": "/data"}])
    volumes = [{"name": "data", "image": {"reference": f"{REGISTRY}/{it.name}:latest", "pullPolicy": "IfNotPresent"}}]
    config = {".dockerconfigjson": json.dumps({"auths": {REGISTRY: {"auth": LOGIN}}})}
    secret = objects.manifest("Secret", it.name, type="kubernetes.io/dockerconfigjson", stringData=config)
    other = it.held.enter_context(closing(Client(it.other.servers[it.cluster.servers[0]])))
    for body in (secret, it.pod(main, volumes=volumes, imagePullSecrets=[{"name": it.name}])):
        other.write("POST", it.other.path(body["kind"]), body)
        it.held.callback(other.write, "DELETE", it.other.path(body["kind"], it.name))
    wait_until_ready(other, it.other.path("Pod", it.name))

    def is_decided(pod: Object) -> bool:
        if pod["status"]["phase"] == "Running":
            it.result.problems.append("the tenant got the other tenant's private image")
            return True
        return any(reason in str(pod["status"]) for reason in ("ErrImagePull", "ImagePullBackOff"))

    if it.create(it.pod(main, volumes=volumes)):
        it.expect("the pull to fail", it.tenant.path("Pod", it.name), is_decided)
