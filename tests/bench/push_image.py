"""Pushes a seeded image of ten gzip layers to a registry, and prints its number of files and its compressed size in MB.

push_image.py HOST:PORT/NAME MEGABYTES SAMPLE

The files are slices of the program SAMPLE, so that they compress as real ones do. Their sizes are log-normal, with a median of 4 KB.
"""

import gzip
import hashlib
import io
import json
import platform
import random
import sys
import tarfile
import urllib.request
from pathlib import Path

LAYERS = 10
OCI = "application/vnd.oci.image"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def send(method: str, url: str, data: bytes = b"", media_type: str = "application/octet-stream") -> str:
    with OPENER.open(urllib.request.Request(url, data, {"Content-Type": media_type}, method=method), timeout=120) as response:
        return response.headers["Location"]


def push_blob(repository: str, media_type: str, data: bytes) -> dict[str, object]:
    upload = send("POST", f"{repository}/blobs/uploads/")
    send("PUT", f"{upload}&digest={digest(data)}", data)
    return {"mediaType": f"{OCI}.{media_type}", "digest": digest(data), "size": len(data)}


def layer(number: int, size: int, sample: bytes) -> tuple[bytes, int]:
    """A tar archive with `size` bytes of files, 50 in a directory, and their number."""
    generator = random.Random(number)
    buffer = io.BytesIO()
    files = 0
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        while size > 0:
            directory = tarfile.TarInfo(f"layer-{number}-{files // 50}")
            directory.type = tarfile.DIRTYPE
            directory.mode = 0o755
            if files % 50 == 0:
                archive.addfile(directory)
            entry = tarfile.TarInfo(f"{directory.name}/file-{files}")
            entry.size = min(int(generator.lognormvariate(8.3, 2.2)), size, len(sample))
            start = generator.randint(0, len(sample) - entry.size)
            archive.addfile(entry, io.BytesIO(sample[start : start + entry.size]))
            size -= entry.size
            files += 1
    return buffer.getvalue(), files


def main(name: str, megabytes: int, sample: bytes) -> None:
    repository = "http://" + name.replace("/", "/v2/", 1)
    layers = []
    diff_ids = []
    total = 0
    for number in range(LAYERS):
        data, files = layer(number, megabytes * 10**6 // LAYERS, sample)
        layers.append(push_blob(repository, "layer.v1.tar+gzip", gzip.compress(data, compresslevel=6, mtime=0)))
        diff_ids.append(digest(data))
        total += files
    config = {"architecture": ARCHITECTURES[platform.machine()], "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}
    media_type = f"{OCI}.manifest.v1+json"
    descriptor = push_blob(repository, "config.v1+json", json.dumps(config).encode())
    manifest = {"schemaVersion": 2, "mediaType": media_type, "config": descriptor, "layers": layers}
    send("PUT", f"{repository}/manifests/1", json.dumps(manifest).encode(), media_type)
    print(total, round(sum(blob["size"] for blob in layers) / 10**6))


main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]).read_bytes())
