#!/usr/bin/env python3
"""An extension API server that keeps Wishes in memory.   extension_server.py PORT CERTIFICATE KEY"""

import json
import ssl
import sys
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

Json = dict[str, Any]
VERSION = "kept.example.com/v1"
RESOURCE = {"name": "wishes", "kind": "Wish", "namespaced": True, "verbs": ["create", "get", "list", "patch", "delete"]}
FINALIZERS = {"Orphan": "orphan", "Foreground": "foregroundDeletion"}
wishes: dict[tuple[str, str], Json] = {}


def status(code: int, reason: str) -> tuple[int, Json]:
    return code, {"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason, "message": reason}


def answer(method: str, steps: list[str], body: Json) -> tuple[int, Json]:
    """`steps` is the path below the group version."""
    if not steps:
        return 200, {"kind": "APIResourceList", "groupVersion": VERSION, "resources": [RESOURCE]}
    namespace = steps[1] if len(steps) > 1 else None
    if method == "POST" and namespace:
        body["metadata"].update(namespace=namespace, uid=str(uuid.uuid4()), resourceVersion="1")
        wishes[namespace, body["metadata"]["name"]] = body
        return 201, body
    if len(steps) < 4:
        items = [wish for (own, _), wish in wishes.items() if namespace in (None, own)]
        return 200, {"kind": "WishList", "apiVersion": VERSION, "metadata": {}, "items": items}
    key = steps[1], steps[3]
    if key not in wishes:
        return status(404, "NotFound")
    wish = wishes[key]
    if method == "GET":
        return 200, wish
    meta = wish["metadata"]
    known = (body.get("metadata") or body.get("preconditions") or {}).get("resourceVersion")
    if known not in (None, meta["resourceVersion"]):
        return status(409, "Conflict")
    if method == "PATCH":
        meta.update(body["metadata"])
    else:
        meta["deletionTimestamp"] = "2026-01-01T00:00:00Z"
        if finalizer := FINALIZERS.get(body.get("propagationPolicy", "")):
            meta["finalizers"] = [finalizer]
    meta["resourceVersion"] = str(int(meta["resourceVersion"]) + 1)
    if "deletionTimestamp" in meta and not meta.get("finalizers"):
        del wishes[key]
    return 200, wish


class Handler(BaseHTTPRequestHandler):
    def body(self) -> bytes:
        if "chunked" not in self.headers.get("Transfer-Encoding", ""):
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        whole = b""
        while size := int(self.rfile.readline(), 16):
            whole += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return whole

    def serve(self) -> None:
        _, ours, rest = self.path.split("?")[0].partition(f"/apis/{VERSION}")
        body = json.loads(self.body() or "{}")
        is_kind = ours and not self.path.startswith("/openapi")
        code, document = answer(self.command, rest.split("/")[1:], body) if is_kind else status(404, "NotFound")
        text = json.dumps(document).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_POST = do_PATCH = do_DELETE = serve


server = HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[2], sys.argv[3])
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
