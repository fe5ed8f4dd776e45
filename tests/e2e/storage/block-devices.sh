#!/usr/bin/env bash
# Local volumes on block devices.
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/storage/volumes.bash
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
own_lab --nodes 2
devices=()
finish() {
  local status=$?
  # A device that is still mounted is detached when the lab releases it.
  ((${#devices[@]} == 0)) || losetup --detach "${devices[@]}"
  leave_own_lab $status
}
trap finish EXIT

device() { # NAME [VOLUME-MODE]: a volume and a claim for the file $work/NAME
  devices+=("$(losetup --find --show "$work/$1")")
  create <<< "$(claim "$1" '' 1Mi "volumeName: $1, volumeMode: ${2:-Filesystem}")
---
{kind: PersistentVolume, apiVersion: v1, metadata: {name: $1}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 16Mi},
 volumeMode: ${2:-Filesystem}, local: {path: ${devices[-1]}}, mountOptions: [noatime],
 nodeAffinity: {required: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [node-2]}]}]}}}}"
}

truncate -s 16M "$work"/{blank,raw,used}
echo 'not a file system' | dd of="$work/used" conv=notrunc status=none
device blank
device used
device raw Block
{ user blank 'securityContext: {runAsUser: 1000, fsGroup: 2000}' && user used && user raw '' 'volumeDevices: [{name: v, devicePath: /dev/v}]'; } | create
ready blank raw
has "$(kubectl exec blank -- sh -c 'echo kept > /data/file && grep /data /proc/mounts')" 'ext4 rw,noatime'
kubectl exec raw -- sh -c 'echo bytes | dd of=/dev/v conv=fsync 2> /dev/null'
is "$(head -c 5 "$work/raw")" bytes
watch_shows 20 'it has no file system but is not blank' events_of used
is "$(head -n 1 "$work/used")" 'not a file system'
# The kernel removes a loop device, and frees its number, only once nobody has it open.
losetup --detach "${devices[2]}"
unset 'devices[2]'
kubectl exec raw -- sh -c 'echo again | dd of=/dev/v conv=fsync 2> /dev/null'
is "$(head -c 5 "$work/raw")" again
kubectl delete pod blank used raw > /dev/null
eventually 20 gives '' losetup --associated "$work/raw"
eventually 20 on node-2 "! grep ^${devices[0]}\  /proc/mounts"
pod again 'persistentVolumeClaim: {claimName: blank, readOnly: true}' | create
ready again
is "$(kubectl exec again -- cat /data/file)" kept
shows 'Read-only file system' kubectl exec again -- touch /data/file
ok "a block device is formatted once and only if blank, or is passed on raw and held open"
