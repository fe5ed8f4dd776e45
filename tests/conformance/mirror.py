"""mirror.py PORT-FILE ARCHIVE...: a read-only registry of the images in docker archives. Writes its port to the file once it listens.

MIRROR_PORT chooses the port.
"""

import hashlib
import http.server
import json
import os
import re
import sys
import tarfile
import threading
import urllib.parse

OCI = "application/vnd.oci.image"
images = {}  # (repository, tag) -> archive, its entry in manifest.json
manifests = {}  # (repository, tag or digest) -> bytes
blobs = {}  # digest -> archive, offset, size
lock = threading.Lock()


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def describe(path, name, media_type):
    with tarfile.open(path) as tar:
        member = tar.getmember(name)
        data = tar.extractfile(member).read()
    found = digest(data)
    blobs[found] = path, member.offset_data, member.size
    return {"mediaType": media_type + ("+gzip" if data[:2] == b"\x1f\x8b" else ""), "digest": found, "size": member.size}


def manifest(key):
    """Made at the first pull: few images are pulled, and hashing all of them takes long."""
    with lock:
        if key in images and key not in manifests:
            path, entry = images[key]
            config = describe(path, entry["Config"], f"{OCI}.config.v1+json")
            layers = [describe(path, layer, f"{OCI}.layer.v1.tar") for layer in entry["Layers"]]
            data = json.dumps({"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}).encode()
            manifests[key] = manifests[key[0], digest(data)] = data
        return manifests.get(key)


class Registry(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = urllib.parse.urlsplit(self.path).path
        match = re.fullmatch("/v2/(.+)/(manifests|blobs)/([^/]+)", path)
        repository, kind, name = match.groups() if match else (None, None, None)
        if path == "/v2/":
            self.respond(200, "application/json", b"{}")
        elif kind == "manifests" and (data := manifest((repository, name))):
            self.respond(200, f"{OCI}.manifest.v1+json", data, digest(data))
        elif kind == "blobs" and name in blobs:
            archive, offset, size = blobs[name]
            with open(archive, "rb") as file:
                file.seek(offset)
                self.respond(200, "application/octet-stream", file.read(size), name)
        else:
            self.respond(404, "application/json", b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "not found"}]}')

    do_HEAD = do_GET

    def respond(self, status, content_type, body, content_digest=None):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        if content_digest:
            self.send_header("Docker-Content-Digest", content_digest)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


def main(port_file, *archives):
    for path in archives:
        with tarfile.open(path) as tar:
            for entry in json.load(tar.extractfile("manifest.json")):
                for reference in entry["RepoTags"] or []:
                    images[tuple(reference.split("/", 1)[-1].rsplit(":", 1))] = path, entry
    server = http.server.ThreadingHTTPServer(("", int(os.environ.get("MIRROR_PORT", 0))), Registry)
    with open(port_file, "w", encoding="utf-8") as file:
        print(server.server_port, file=file)
    server.serve_forever()


main(*sys.argv[1:])
