"""For s3-backups.sh, on loopback: a small S3 store in memory, and a TLS relay that breaks connections to a store.

    s3_store.py store PORT
    s3_store.py relay PORT STORE-PORT MODE-FILE CERTIFICATE KEY

The relay reads its mode for each connection: `pass`, `cut-upload`, `cut-download` or `hang`.
"""

import hashlib
import hmac
import select
import socket
import socketserver
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlsplit

SECRET = "not/a+real=secret"
BUCKET = "backups"
PAGE = 2
CUT_AFTER = 20_000
objects: dict[str, bytes] = {}


class Store(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def reply(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def refuse(self, status: int, code: str) -> None:
        self.reply(status, f"<Error><Code>{code}</Code></Error>".encode())

    def is_signed(self, path: str, query: dict[str, str]) -> bool:
        signature = query.pop("X-Amz-Signature", "")
        scope = query["X-Amz-Credential"].split("/", 1)[1]
        pairs = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(query.items()))
        request = f"{self.command}\n{path}\n{pairs}\nhost:{self.headers['Host']}\n\nhost\nUNSIGNED-PAYLOAD"
        text = f"AWS4-HMAC-SHA256\n{query['X-Amz-Date']}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        key = f"AWS4{SECRET}".encode()
        for part in [*scope.split("/"), text]:
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex() == signature

    def listing(self, query: dict[str, str]) -> bytes:
        keys = sorted(key for key in objects if key.startswith(query["prefix"]) and key > query.get("continuation-token", ""))
        xml = "".join(f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size></Contents>" for key in keys[:PAGE])
        if len(keys) > PAGE:
            xml += f"<IsTruncated>true</IsTruncated><NextContinuationToken>{keys[PAGE - 1]}</NextContinuationToken>"
        return f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{xml}</ListBucketResult>'.encode()

    def serve(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        bucket, _, key = url.path[1:].partition("/")
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            self.close_connection = True
        elif not self.is_signed(url.path, query):
            self.refuse(403, "SignatureDoesNotMatch")
        elif bucket != BUCKET:
            self.refuse(404, "NoSuchBucket")
        elif not key:
            self.reply(200, self.listing(query))
        elif self.command == "PUT":
            objects[key] = body
            self.reply(200)
        elif self.command == "DELETE":
            objects.pop(key, None)
            self.reply(204)
        elif key in objects:
            self.reply(200, objects[key])
        else:
            self.refuse(404, "NoSuchKey")

    do_GET = do_HEAD = do_PUT = do_DELETE = serve


class Relay(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        mode = Path(sys.argv[4]).read_text().strip()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(sys.argv[5], sys.argv[6])
        with context.wrap_socket(self.request, server_side=True) as client, socket.create_connection(("127.0.0.1", int(sys.argv[3]))) as store:
            limited = {"cut-upload": client, "cut-download": store}.get(mode)
            room = CUT_AFTER
            while room > 0:
                source = select.select([client, store], [], [])[0][0]
                data = source.recv(1 << 16)
                if not data:
                    return
                if source is limited:
                    data = data[:room]
                    room -= len(data)
                if mode != "hang":
                    (store if source is client else client).sendall(data)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), {"store": Store, "relay": Relay}[sys.argv[1]]).serve_forever()
