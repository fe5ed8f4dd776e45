"""faulty_store.py PORT DIRECTORY: an S3 store on loopback that fails on demand. It keeps the bucket NAME in DIRECTORY/NAME.

DIRECTORY/fault holds `KIND FIRST COUNT`: of the requests that KIND applies to, COUNT fail, from request number FIRST on. Each request
adds a line to DIRECTORY/requests, which ends with the kind if it failed. Emptying that file restarts the numbers, and deleting
DIRECTORY ends the store.
"""

import hashlib
import shutil
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

TOP = Path(sys.argv[2])
ALL = ("GET", "HEAD", "PUT", "DELETE", "LIST")
READS = ("GET", "HEAD")
# The requests that each kind applies to, and the error that it returns in place of a response.
KINDS: dict[str, tuple[tuple[str, ...], tuple[int, str] | None]] = {
    "none": ((), None),
    "refuse": (ALL, (403, "AccessDenied")),
    "refuse-reads": (READS, (403, "AccessDenied")),
    "refuse-listings": (("LIST",), (403, "AccessDenied")),
    "error": (ALL, (503, "SlowDown")),
    "not-found": (READS, (404, "NoSuchKey")),
    "full": (("PUT",), (507, "QuotaExceeded")),
    "error-after-write": (("PUT", "DELETE"), None),
    "hang": (ALL, None),
    "cut": (("GET", "LIST"), None),
    "lose": (("PUT",), None),
    # The file in DIRECTORY/lock appears among the locks of the repository default/data.
    "lock": (ALL, None),
}
turn = threading.Lock()


def fault_for(method: str, subject: str) -> str:
    with turn, (TOP / "requests").open("a+") as log:
        kind, first, count = (TOP / "fault").read_text().split()
        log.seek(0)
        earlier = log.read().splitlines()
        failed = sum(line.endswith(f" {kind}") for line in earlier)
        fails = method in KINDS[kind][0] and len(earlier) + 1 >= int(first) and failed < int(count)
        print(method, subject, kind if fails else "-", file=log)
        return kind if fails else "none"


def without_chunks(body: bytes) -> bytes:
    """Decodes a body that is signed in chunks, each as `SIZE;SIGNATURE CRLF DATA CRLF`."""
    parts: list[bytes] = []
    while True:
        head, _, rest = body.partition(b"\r\n")
        size = int(head.partition(b";")[0], 16)
        if size == 0:
            return b"".join(parts)
        parts.append(rest[:size])
        body = rest[size + 2 :]


def listing(bucket: Path, prefix: str) -> bytes:
    sizes = {str(file.relative_to(bucket)): file.stat().st_size for file in bucket.rglob("*") if file.is_file()}
    rows = (f"<Contents><Key>{key}</Key><Size>{sizes[key]}</Size></Contents>" for key in sorted(sizes) if key.startswith(prefix))
    return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()


class Store(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    fault = "none"

    def reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        defaults = {"Content-Length": str(len(body)), "Last-Modified": self.date_time_string(), "ETag": hashlib.md5(body).hexdigest()}
        for name, value in (defaults | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if self.fault == "cut":
            body = body[: len(body) // 2]
            self.close_connection = True
        if self.command != "HEAD":
            self.wfile.write(body)

    def refuse(self, status: int, code: str) -> None:
        self.reply(status, f"<Error><Code>{code}</Code></Error>".encode())

    def download(self, content: bytes) -> None:
        if "Range" not in self.headers:
            return self.reply(200, content)
        first, _, last = self.headers["Range"].removeprefix("bytes=").partition("-")
        part = content[int(first) : int(last or len(content)) + 1]
        self.reply(206, part, {"Content-Range": f"bytes {first}-{int(first) + len(part) - 1}/{len(content)}"})

    def write(self, file: Path, body: bytes) -> None:
        with turn:
            if self.command == "DELETE":
                file.unlink(missing_ok=True)
            elif self.fault != "lose":
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(body)
        if self.fault == "error-after-write":
            return self.refuse(500, "InternalError")
        self.reply(200 if self.command == "PUT" else 204, headers={"ETag": hashlib.md5(body).hexdigest()})

    def serve(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        bucket, _, key = url.path[1:].partition("/")
        file = TOP / bucket / key
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            self.close_connection = True
            return
        if self.headers.get("X-Amz-Content-Sha256", "").startswith("STREAMING"):
            body = without_chunks(body)
        self.fault = fault_for(self.command if key else "LIST", key or query.get("prefix", "-"))
        if self.fault == "lock":
            shutil.copytree(TOP / "lock", TOP / bucket / "default/data/locks", dirs_exist_ok=True)
        if error := KINDS[self.fault][1]:
            self.refuse(*error)
        elif self.fault == "hang":
            self.rfile.read()
            self.close_connection = True
        elif not key:
            with turn:
                body = listing(file, query.get("prefix", ""))
            self.reply(200, body)
        elif self.command not in READS:
            self.write(file, body)
        elif file.is_file():
            self.download(file.read_bytes())
        else:
            self.refuse(404, "NoSuchKey")

    do_GET = do_HEAD = do_PUT = do_DELETE = serve


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Store)
threading.Thread(target=server.serve_forever, daemon=True).start()
(TOP / "requests").touch()
while TOP.exists():
    time.sleep(0.5)
