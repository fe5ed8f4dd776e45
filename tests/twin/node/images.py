"""The pods' images: the lab's BusyBox with `look`, `calls` and some users, and the published images that PUBLISHED_IMAGES names."""

import hashlib
import io
import json
import os
import tarfile
from collections.abc import Iterable
from pathlib import Path

from ..cluster import Json
from ..planes import run

HERE = Path(__file__).parent
REGISTRY = "127.0.0.1:5000"
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The configuration of each tag of `twin` that both nodes have from the start.
IMPORTED: dict[str, Json] = {
    "plain": {"Cmd": ["sh"]},
    "second": {"Cmd": ["sh"], "Env": [PATH, "VERSION=2"]},
    "named": {
        "User": "app", "WorkingDir": "/app/missing", "Env": [PATH, "A=image", "B=$(A)", "HOME=/image"],
        "Entrypoint": ["echo", "entry"], "Cmd": ["cmd"], "StopSignal": "SIGUSR1",
    },
    "numeric": {"User": "1234:5678"},
    "stranger": {"User": "nobody-here"},
    "volume": {"Volumes": {"/data": {}, "/absent": {}}},
    "bare": {"Env": []},
}  # fmt: skip
# The tags that only the registry has, with skopeo's options. Each is a different image, because containerd mixes up the names of one.
PUSHED = {
    "docker": ["--format=v2s2"],
    "oci": ["--format=oci"],
    "zstd": ["--format=oci", "--dest-compress-format=zstd"],
    "pinned": [],
    "private": [],
}

Entry = tuple[str, bytes | None, int, int]  # The path, the content or None for a directory, the mode and the owner.


def tar(entries: Iterable[Entry]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content, mode, owner in entries:
            info = tarfile.TarInfo(name)
            info.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            info.mode, info.uid, info.gid, info.size = mode, owner, owner, len(content or b"")
            archive.addfile(info, io.BytesIO(content or b""))
    return buffer.getvalue()


def save(target: Path, images: dict[str, tuple[Json, list[bytes]]]) -> None:
    """Writes the format of `docker save`. Each tag has its configuration and its layers."""
    files: dict[str, bytes] = {}
    manifest = []
    for tag, (config, layers) in images.items():
        digests = [hashlib.sha256(layer).hexdigest() for layer in layers]
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]}
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
        files |= {f"{digest}.tar": layer for digest, layer in zip(digests, layers, strict=True)}
        files[f"{tag}.json"] = json.dumps({"architecture": architecture, "os": "linux", "config": {"Env": [PATH], **config}, "rootfs": rootfs}).encode()
        manifest.append({"Config": f"{tag}.json", "RepoTags": [f"twin:{tag}"], "Layers": [f"{digest}.tar" for digest in digests]})
    files["manifest.json"] = json.dumps(manifest).encode()
    target.write_bytes(tar((name, content, 0o644, 0) for name, content in files.items()))


def build(work: Path) -> None:
    """Writes imported.tar and pushed.tar."""
    run("cc", "-static", "-Os", "-s", "-o", work / "calls", HERE / "calls.c")
    calls = (work / "calls").read_bytes()
    with tarfile.open(Path(os.environ.get("IMAGES", "/var/lib/caravel-lab/images"), "busybox.tar")) as busybox:
        base = (busybox.extractfile("layer.tar") or io.BytesIO()).read()
    own = tar([
        ("bin", None, 0o755, 0), ("etc", None, 0o755, 0), ("data", None, 0o750, 1000),
        ("bin/look", (HERE / "look").read_bytes(), 0o755, 0),
        ("bin/calls", calls, 0o755, 0),
        ("bin/calls-setuid", calls, 0o4755, 0),
        ("bin/no-shebang", b"echo ran\n", 0o755, 0),
        ("bin/no-interpreter", b"#!/bin/absent\n", 0o755, 0),
        ("data/seed", b"from the image\n", 0o640, 1000),
        ("etc/passwd", b"root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n", 0o644, 0),
        ("etc/group", b"root:x:0:\nwheel:x:10:root\napp:x:1000:\nextra:x:2000:app\n", 0o644, 0),
    ])  # fmt: skip
    save(work / "imported.tar", {tag: (config, [base, own]) for tag, config in IMPORTED.items()})
    lower = tar((f"layers/{name}", b"lower", 0o644, 7) for name in ("deleted", "kept", "opaque/hidden", "replaced/file"))
    upper = [(f"layers/{name}", b"", 0o600, 8) for name in (".wh.deleted", "opaque/.wh..wh..opq", "opaque/new", "replaced")]
    save(work / "pushed.tar", {tag: ({}, [base, own, lower, tar([*upper, (f"layers/{tag}", b"", 0o644, 0)])]) for tag in PUSHED})


def published() -> dict[str, str]:
    """Returns skopeo's source for each OCI layout, `docker save` archive (.tar) and root file system (.tar.gz) in PUBLISHED_IMAGES."""
    directory = os.environ.get("PUBLISHED_IMAGES")
    sources = {}
    for entry in sorted(Path(directory).resolve().iterdir()) if directory else []:
        transport = "oci" if entry.is_dir() else "docker-archive" if entry.suffix == ".tar" else "tarball"
        sources[entry.name.removesuffix(".gz").removesuffix(".tar").lower().replace("_", "-")] = f"{transport}:{entry}"
    return sources


def push(work: Path, lab: str) -> str:
    """Fills the lab's registry, and returns the digest of `twin:pinned`."""
    copy = [os.environ["CARAVEL"], "lab", "exec", "--dir", lab, "node-1", "--", "skopeo", "copy", "--quiet", "--dest-tls-verify=false"]
    for tag, options in PUSHED.items():
        run(*copy, *options, f"--digestfile={work}/{tag}", f"docker-archive:{work}/pushed.tar:twin:{tag}", f"docker://{REGISTRY}/twin:{tag}")
    for name, source in published().items():
        run(*copy, source, f"docker://{REGISTRY}/published:{name}")
    return (work / "pinned").read_text()
