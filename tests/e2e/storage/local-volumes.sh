#!/usr/bin/env bash
# local-path without quotas, local volumes on block devices, and an NFS server that never answers. Quotas and NFS mounts: make vm.
# seconds: 50
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 2
devices=()
finish() {
  local status=$?
  [[ ! -s $work/silent.pid ]] || kill "$(< "$work/silent.pid")" || true
  # A device that is still mounted is detached when the lab releases it.
  ((${#devices[@]} == 0)) || losetup --detach "${devices[@]}"
  leave_own_lab $status
}
trap finish EXIT

create() { kubectl create --validate=false -f - > /dev/null; }
on() { lab exec "$1" -- sh -c "$2"; }
events() { kubectl get events --field-selector "involvedObject.name=$1" -o jsonpath='{range .items[*]}{.reason}: {.message}{"\n"}{end}'; }
ready() { kubectl wait --for=condition=Ready --timeout=60s "${@/#/pod/}" > /dev/null; }
node_of() { kubectl get pod "$1" -o jsonpath='{.spec.nodeName}'; }
class() { echo "---
{kind: StorageClass, apiVersion: storage.k8s.io/v1, metadata: {name: $1}, provisioner: rancher.io/local-path, parameters: {$2},
 allowVolumeExpansion: true, volumeBindingMode: WaitForFirstConsumer}"; }
claim() { echo "---
{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {name: $1},
 spec: {storageClassName: '$2', accessModes: [ReadWriteOnce], resources: {requests: {storage: $3}}, ${4:-}}}"; }
pod() { # NAME VOLUME-SOURCE [SPEC-FIELDS [CONTAINER-FIELDS]]
  local mount='volumeMounts: [{name: v, mountPath: /data}]'
  echo "---
{kind: Pod, apiVersion: v1, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0, volumes: [{name: v, $2}],
 containers: [{name: main, image: 'busybox:1.36', command: [sleep, '600'], ${4:-$mount}}], ${3:-}}}"
}
user() { pod "$1" "persistentVolumeClaim: {claimName: $1}" "${@:2}"; }
grow() { kubectl patch pvc "$1" -p "{\"spec\": {\"resources\": {\"requests\": {\"storage\": \"$2\"}}}}" > /dev/null; }
device() { # NAME [VOLUME-MODE]: a volume and a claim for the file $work/NAME
  devices+=("$(losetup --find --show "$work/$1")")
  create <<< "$(claim "$1" '' 1Mi "volumeName: $1, volumeMode: ${2:-Filesystem}")
---
{kind: PersistentVolume, apiVersion: v1, metadata: {name: $1}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 16Mi},
 volumeMode: ${2:-Filesystem}, local: {path: ${devices[-1]}}, mountOptions: [noatime],
 nodeAffinity: {required: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [node-2]}]}]}}}}"
}

# Each host has its own /run. Only node-1 has /run/only.
on node-1 'mkdir /run/disk /run/only && mount -t tmpfs -o size=32m,nr_inodes=64 disk /run/disk'
on node-2 'mkdir /run/disk && mount -t tmpfs -o size=128m disk /run/disk'
{ class disk 'nodePath: /run/disk' && class strict 'nodePath: /run/disk, overcommit: "false"' && class only 'nodePath: /run/only'; } | create
for node in node-1 node-2; do eventually 20 shows /run/only kubectl get node $node -o yaml; done

prefers_1='affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100,
  preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}}]}}'
{ claim large strict 100Mi && user large "$prefers_1" && claim only only 1Mi && user only && claim small local-path 1Mi && user small; } | create
ready large only small
is "$(node_of large) $(node_of only)" 'node-2 node-1'
has "$(on node-2 'ls /run/disk/volumes')" _default_large
kubectl exec small -- dd if=/dev/zero of=/data/file bs=1M count=3 2> /dev/null
{ claim second strict 100Mi && user second; } | create
eventually 20 shows '2 node(s) did not have enough free storage' events second
grow large 200Mi
eventually 20 shows 'VolumeResizeFailed: the volumes on node "node-2" add up to more than its disk' events large
kubectl delete pod/large pvc/large > /dev/null
ready second
[[ $(on node-2 'ls /run/disk/volumes') != *large* ]] || die "the deleted volume's directory is still there"
ok "a class has its own directory; without overcommit a claim waits for space"

{ claim roomy disk 2Mi && user roomy 'nodeSelector: {kubernetes.io/hostname: node-1}'; } | create
ready roomy
{ claim huge disk 1Ti && user huge 'nodeSelector: {kubernetes.io/hostname: node-1}'; } | create
ready huge
eventually 20 shows StorageOvercommitted events huge
kubectl exec huge -- sh -c 'dd if=/dev/zero of=/data/file bs=1M; i=0; while touch /data/$((i += 1)); do :; done' 2> /dev/null || true
ok "by default a claim larger than every disk still gets a volume, with a warning"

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
eventually 20 shows 'it has no file system but is not blank' events used
is "$(head -n 1 "$work/used")" 'not a file system'
kubectl delete pod blank used > /dev/null
eventually 20 on node-2 "! grep ^${devices[0]}\  /proc/mounts"
pod again 'persistentVolumeClaim: {claimName: blank, readOnly: true}' | create
ready again
is "$(kubectl exec again -- cat /data/file)" kept
shows 'Read-only file system' kubectl exec again -- touch /data/file
ok "a block device is formatted once and only if blank, or is passed on raw"

eventually 60 shows 'VolumeOverCapacity: Volume "v" uses 3Mi, more than its size of 1Mi' events small
metrics=$(kubectl get --raw "/api/v1/nodes/$(node_of small)/proxy/metrics")
has "$metrics" 'capacity_bytes{namespace="default",persistentvolumeclaim="small"} 1048576'
has "$metrics" 'used_bytes{namespace="default",persistentvolumeclaim="small"} 3145728'
grow small 5Mi
kubectl wait '--for=jsonpath={.status.capacity.storage}=5Mi' pvc/small --timeout=20s > /dev/null
eventually 30 shows "VolumeFull: Volume \"v\" is full: the node's disk has no space left" events huge
kubectl delete pod/huge pvc/huge > /dev/null
eventually 30 kubectl exec roomy -- sh -c 'echo again > /data/file'
ok "use beyond the size and a full disk are reported; a volume on a full disk can be deleted"

# More pods than the daemon has threads for blocking work.
lab exec node-1 -- python3 -c "
import os, socket, time
listener = socket.create_server(('127.0.0.1', 2049), backlog=512)
print(os.getpid(), file=open('$work/silent.pid', 'w'), flush=True)
time.sleep(120)" &> /dev/null &
eventually 10 test -s "$work/silent.pid"
for i in {1..40}; do pod "nfs-$i" 'nfs: {server: 127.0.0.1, path: /}' 'nodeName: node-1, hostNetwork: true'; done | create
pod other 'emptyDir: {}' 'nodeName: node-1' | create
ready other
eventually 60 shows 'NFS server 127.0.0.1: no response from 127.0.0.1:2049' events nfs-40
kubectl delete pods --all --timeout=60s > /dev/null
ok "pods of an NFS server that never answers hold up no other pod, and can be deleted"
