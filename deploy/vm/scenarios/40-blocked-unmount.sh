#!/bin/bash
# A block device that stops completing writes, so that its unmount blocks in the kernel and cannot be killed.
# shellcheck source=deploy/vm/lib.bash
source /opt/vm/lib.bash

# The device is a file on another file system, which is then frozen.
truncate -s 128M /var/tmp/outer.img
mkfs.ext4 -q /var/tmp/outer.img
mkdir -p /mnt/outer
mount -o loop /var/tmp/outer.img /mnt/outer
truncate -s 32M /mnt/outer/inner.img
device=$(losetup --find --show /mnt/outer/inner.img)
trap 'fsfreeze --unfreeze /mnt/outer 2> /dev/null || true' EXIT
static_volume device "local: {path: $device},
  nodeAffinity: {required: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [caravel-vm]}]}]}}"
user writer device
ready writer
kubectl exec writer -- sh -c 'echo kept > /data/file'
fsfreeze --freeze /mnt/outer

kubectl delete pod writer --timeout=120s > /dev/null
has "$(ps -C umount -o stat=)" D
kill_daemon
sleeper other
ready other
say 'an unmount is blocked: its pod is deleted, and a new daemon starts and runs pods'

fsfreeze --unfreeze /mnt/outer
user reader device
ready reader
is "$(kubectl exec reader -- cat /data/file)" kept
kubectl delete pod/{reader,other} pvc/device pv/device --timeout=120s > /dev/null
losetup --detach "$device"
until_ok 30 umount /mnt/outer
rm /var/tmp/outer.img
say 'the device is back, with the data that was written last'
