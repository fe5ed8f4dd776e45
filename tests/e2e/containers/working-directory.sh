#!/usr/bin/env bash
# A container and its execs start in a working directory that their user may enter and root may not.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
[[ -c /dev/fuse ]] || skip 'needs /dev/fuse'
share=/run/$NS
lab exec node-1 -- python3 "$(realpath "$(dirname "${BASH_SOURCE[0]}")/squashed_share.py")" "$share" > /dev/null 2>&1 &
eventually 30 lab exec node-1 -- grep -q "$share" /proc/mounts

start() { # NAME USER DIRECTORY
  pod "$1" "$idle, workingDir: $3, securityContext: {runAsUser: $2}, volumeMounts: [{name: share, mountPath: /data}]" \
    "nodeName: node-1, restartPolicy: Never, volumes: [{name: share, hostPath: {path: $share}}]"
}
start top 1000 /data
start below 1000 /data/app
start stranger 1001 /data
ready top below
gives /data k exec top -- readlink /proc/1/cwd
gives /data/app k exec below -- pwd
eventually 30 shows 'cannot change to the working directory: EACCES' k describe pod stranger
k delete pods --all > /dev/null
lab exec node-1 -- umount --lazy "$share"
ok 'the working directory is entered as the user where root may not'
