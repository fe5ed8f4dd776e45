#!/usr/bin/env bash
# The directories that an image declares with VOLUME.
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default
# A strict umask must not show in the copies of the image's files.
lab stop node-1 > /dev/null
(umask 077 && lab start node-1 > /dev/null)

python3 - "$IMAGES/busybox.tar" "$work/volume.tar" << 'END'
import hashlib, io, json, sys, tarfile
with tarfile.open(sys.argv[1]) as base, tarfile.open(sys.argv[2], "w") as new:
    entry = json.load(base.extractfile("manifest.json"))[0]
    config = json.load(base.extractfile(entry["Config"]))
    config["config"]["Volumes"] = {"/etc": {}, "/store": {}}
    text = json.dumps(config).encode()
    entry.update(Config=hashlib.sha256(text).hexdigest() + ".json", RepoTags=["example.test/volume:1"])
    files = {name: base.extractfile(name).read() for name in entry["Layers"]}
    for name, data in {**files, entry["Config"]: text, "manifest.json": json.dumps([entry]).encode()}.items():
        info = tarfile.TarInfo(name)
        info.size = len(data)
        new.addfile(info, io.BytesIO(data))
END
"$CARAVEL" lab image import --dir "$LAB" "$work/volume.tar" > /dev/null
image=example.test/volume:1 pod agent "$idle, securityContext: {privileged: true}"
image=example.test/volume:1 pod mapped "$idle, securityContext: {readOnlyRootFilesystem: true}" 'hostUsers: false'
ready agent mapped

k exec agent -- sh -c 'cd /store && mkdir l u w m && mount -t overlay o -o lowerdir=l,upperdir=u,workdir=w m && touch m/file'
is "$(k exec mapped -- sh -c 'touch /store/file && stat -c %u /store /store/file /etc/passwd' | xargs)" '0 0 0'
ok "an image's VOLUME has the image's files, and can hold an overlay"
