#!/usr/bin/env bash
# CSI volumes, with a small driver on each node. This script is the driver's attacher and resizer.
# seconds: 20
# long: 65 data
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/plugins.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/plugins.bash"
own_lab --nodes 2
kubectl -n kube-system create secret generic storage --from-literal=key=sesame > /dev/null
kubectl create -f - > /dev/null << END
kind: CSIDriver
apiVersion: storage.k8s.io/v1
metadata: {name: test.example.com}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral], tokenRequests: [{audience: vault}], storageCapacity: true}
---
{kind: StorageClass, apiVersion: storage.k8s.io/v1, metadata: {name: test}, provisioner: test.example.com, allowVolumeExpansion: true,
 volumeBindingMode: WaitForFirstConsumer}
END
claim() { # NAME [SPEC-FIELDS]
  kubectl create -f - > /dev/null <<< "---
{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {name: $1},
 spec: {storageClassName: test, accessModes: [${mode:-ReadWriteOnce}], resources: {requests: {storage: 1Mi}}, ${2:-}}}"
}
volume() { # NAME [MODE]
  kubectl create -f - > /dev/null <<< "---
{kind: PersistentVolume, apiVersion: v1, metadata: {name: $1}, spec: {storageClassName: test, accessModes: [${mode:-ReadWriteOnce}],
 capacity: {storage: 1Mi}, volumeMode: ${2:-Filesystem},
 csi: {driver: test.example.com, volumeHandle: $1, fsType: ext4, nodeStageSecretRef: {namespace: kube-system, name: storage}}}}"
  claim "$1" "volumeName: $1, volumeMode: ${2:-Filesystem}"
}
user() { # POD NODE CLAIM [CONTAINER-FIELDS]
  pod "$1" "nodeSelector: {kubernetes.io/hostname: $2}, securityContext: {fsGroup: 77},
    volumes: [{name: data, persistentVolumeClaim: {claimName: $3}}]" "${4:-volumeMounts: [{name: data, mountPath: /data\}]}"
}
attachment() { field volumeattachments "{.items[?(@.spec.source.persistentVolumeName==\"$1\")].$2}"; } # VOLUME FIELD
attach() { # VOLUME NODE
  eventually 60 gives "$2" attachment "$1" spec.nodeName
  kubectl patch volumeattachment "$(attachment "$1" metadata.name)" --subresource=status --type=merge \
    --patch '{"status": {"attached": true, "attachmentMetadata": {"device": "/dev/xyz"}}}' > /dev/null
}

for node in node-1 node-2; do start_plugin csi $node; done
for node in node-1 node-2; do watch_gives 60 "id-$node 5" field csinode/$node '{.spec.drivers[0].nodeID} {.spec.drivers[0].allocatable.count}'; done
gives node-1 field node/node-1 '{.metadata.labels.test\.example\.com/zone}'
volume one; user first node-1 one; attach one node-1; ready first
has "$(< "$work/calls")" 'node-1 stage one device=/dev/xyz key=sesame'
has "$(< "$work/calls")" 'csi.storage.k8s.io/pod.name=first'
has "$(< "$work/calls")" 'serviceAccount.tokens={"vault":{'
gives 77 inside first 'mkdir /data/sub && echo rows > /data/sub/file && stat -c %g /data'
user second node-1 one 'volumeMounts: [{name: data, mountPath: /data, subPath: sub}]'; ready second
kubectl delete pod first > /dev/null
gives rows inside second 'cat /data/file'
is "$(calls ' stage one') $(calls 'unpublish one') $(calls 'unstage one')" '1 1 0'
ok "a volume is attached, staged once with its secret, and published for each pod"

kubectl patch pvc one --patch '{"spec": {"resources": {"requests": {"storage": "2Mi"}}}}' > /dev/null
kubectl patch pv one --patch '{"spec": {"capacity": {"storage": "2Mi"}}}' > /dev/null
kubectl patch pvc one --subresource=status --patch '{"status": {"allocatedResourceStatuses": {"storage": "NodeResizePending"}}}' > /dev/null
pod inline 'nodeName: node-2, volumes: [{name: data, csi: {driver: test.example.com}}]' 'volumeMounts: [{name: data, mountPath: /data}]'
truncate -s 1M "$work/disk"
device=$(losetup --find --show "$work/disk")
cp -a "$device" "$work/volumes/raw"
volume raw Block; user raw node-2 raw 'volumeDevices: [{name: data, devicePath: /mnt/raw}], securityContext: {readOnlyRootFilesystem: true}'; attach raw node-2
ready inline raw
gives "$(stat -c '%F %t %T' "$device")" inside raw 'stat -c "%F %t %T" /mnt/raw'
# The kernel removes a loop device, and frees its number, only once nobody has it open.
losetup --detach "$device"
shows "$device" losetup --associated "$work/disk"
kubectl delete pod raw --wait=false > /dev/null
watch_gives 60 2Mi field pvc/one '{.status.capacity.storage}{.status.allocatedResourceStatuses}'
is "$(calls 'expand one 2097152')" 1
eventually 90 shows 'used_bytes{namespace="default",persistentvolumeclaim="one"} 700' api /api/v1/nodes/node-1/proxy/metrics
eventually 60 gives '' losetup --associated "$work/disk"
ok "inline volumes, block volumes, expansion and the driver's statistics"
end_of_main_path

# The claim's status is that which a third node leaves when it has finished the expansion.
mode=ReadWriteMany volume wide; user wide node-2 wide; attach wide node-2; ready wide
kubectl patch pvc wide --subresource=status --patch '{"status": {"capacity": {"storage": "2Mi"}}}' > /dev/null
eventually 60 gives 1 calls 'node-2 expand wide 2097152'
kubectl delete pod wide --timeout=60s > /dev/null
ok "a node follows the expansion of a ReadWriteMany volume that it has only just mounted"

for kind in hang refuse lie; do
  echo $kind > "$work/fault.$kind"
  volume $kind; user $kind node-2 $kind; attach $kind node-2
done
event FailedMount 'MountVolume.MountDevice failed for volume "refuse" : rpc error: code = InvalidArgument desc = no such disk'
ready lie; inside lie 'echo rows > /data/file'
kubectl delete pod lie --wait=false > /dev/null
event FailedUnmount 'the driver left'
kubectl delete pod refuse inline --timeout=60s > /dev/null
is "$(calls 'unstage refuse') $(attachment lie spec.nodeName) $(< "$work/volumes/lie/file")" '0 node-2 rows'
rm "$work"/fault.*
ready hang; kubectl wait --for=delete pod/lie --timeout=60s > /dev/null
ok "a driver that hangs, refuses or does not unmount holds up only that volume, and no data is lost"

kill_plugin node-1; lab kill node-1; lab start node-1
eventually 60 gives rows inside second 'cat /data/file'
lab reboot node-1
event FailedMount 'not found in the list of registered CSI drivers'
start_plugin csi node-1
eventually 90 gives rows inside second 'cat /data/file'
is "$(calls ' stage one')" 2
on node-1 'umount /var/lib/kubelet/pods/*/volumes/*csi/one/mount'
lab kill node-1; lab start node-1
eventually 60 gives 3 calls ' stage one'
ok "a volume outlives a killed daemon and driver, and is mounted again after a reboot or a lost mount"

user moved node-2 one
event FailedAttachVolume 'Multi-Attach error for volume "one"'
lab reboot --no-start node-1
kubectl delete pod second --force > /dev/null 2>&1
is "$(attachment one spec.nodeName)" node-1
kubectl taint node node-1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute > /dev/null
attach one node-2; ready moved
gives rows inside moved 'cat /data/sub/file'
lab start node-1; start_plugin csi node-1
watch_gives 90 '' field node/node-1 '{.status.volumesInUse[*]}'
is "$(calls 'node-1 unstage one') $(< "$work/volumes/one/sub/file")" '1 rows'
ok "a ReadWriteOnce volume leaves a dead node only with the out-of-service taint"

lab reboot --graceful node-2
is "$(calls 'node-2 unstage one')" 1
start_plugin csi node-2
ok "a shutdown unmounts volumes"

claim new; user new node-2 new
event FailedScheduling 'did not have enough free storage'
kubectl create -f - > /dev/null <<< '---
{kind: CSIStorageCapacity, apiVersion: storage.k8s.io/v1, metadata: {name: room}, storageClassName: test, capacity: 1Gi, nodeTopology: {}}'
watch_gives 60 node-2 field pvc/new '{.metadata.annotations.volume\.kubernetes\.io/selected-node}'
claims=
for n in 1 2 3 4; do claim "many-$n"; claims+="{name: v$n, persistentVolumeClaim: {claimName: many-$n}},"; done
pod many "volumes: [$claims]" ''
event FailedScheduling 'exceed max volume count'
ok "the scheduler honours the driver's capacity and its limit of volumes"
