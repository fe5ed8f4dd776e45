"""Writes an OCI layout: the layer of a Docker archive, and two gzip layers, the second with a whiteout.   layout.py ARCHIVE DIRECTORY"""

import gzip
import hashlib
import io
import json
import sys
import tarfile
from pathlib import Path

OCI = "application/vnd.oci.image"


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def blob(directory: Path, media_type: str, data: bytes) -> dict[str, object]:
    path = directory / "blobs" / digest(data).replace(":", "/")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return {"mediaType": f"{OCI}.{media_type}", "digest": digest(data), "size": len(data)}


def layer(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def main(source: Path, directory: Path) -> None:
    with tarfile.open(source) as archive:
        base = archive.extractfile("layer.tar").read()
        config = json.load(archive.extractfile("config.json"))
    added = [layer({"lower/word": b"lower\n", "removed/word": b"removed\n"}), layer({"upper/word": b"upper\n", ".wh.removed": b""})]
    del config["history"]
    config["rootfs"]["diff_ids"] = [digest(data) for data in [base, *added]]
    layers = [blob(directory, "layer.v1.tar", base), *(blob(directory, "layer.v1.tar+gzip", gzip.compress(data)) for data in added)]
    manifest = {"schemaVersion": 2, "config": blob(directory, "config.v1+json", json.dumps(config).encode()), "layers": layers}
    index = {"schemaVersion": 2, "manifests": [blob(directory, "manifest.v1+json", json.dumps(manifest).encode())]}
    (directory / "index.json").write_text(json.dumps(index))
    (directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


main(Path(sys.argv[1]), Path(sys.argv[2]))
