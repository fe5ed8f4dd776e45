#!/usr/bin/env bash
# The provisioner local-path on disks without quotas. Quotas need `make vm`.
# seconds: 10
# long: 20 data
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/storage/volumes.bash
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
own_lab --nodes 2
class() { echo "---
{kind: StorageClass, apiVersion: storage.k8s.io/v1, metadata: {name: $1}, provisioner: rancher.io/local-path, parameters: {$2},
 allowVolumeExpansion: true, volumeBindingMode: WaitForFirstConsumer}"; }
grow() { kubectl patch pvc "$1" -p "{\"spec\": {\"resources\": {\"requests\": {\"storage\": \"$2\"}}}}" > /dev/null; }

# Each host has its own /run. Only node-1 has /run/only.
on node-1 'mkdir /run/disk /run/only && mount -t tmpfs -o size=32m,nr_inodes=64 disk /run/disk'
on node-2 'mkdir /run/disk && mount -t tmpfs -o size=128m disk /run/disk'
{ class disk 'nodePath: /run/disk' && class strict 'nodePath: /run/disk, overcommit: "false"' && class only 'nodePath: /run/only'; } | create
for node in node-1 node-2; do watch_shows 20 /run/only kubectl get node $node -o yaml; done

prefers_1='affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100,
  preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}}]}}'
{ claim large strict 100Mi && user large "$prefers_1" && claim only only 1Mi && user only && claim small local-path 1Mi && user small; } | create
ready large only small
is "$(node_of large) $(node_of only)" 'node-2 node-1'
has "$(on node-2 'ls /run/disk/volumes')" _default_large
kubectl exec small -- fallocate -l 3145728 /data/file
{ claim second strict 100Mi && user second; } | create
watch_shows 20 '2 node(s) did not have enough free storage' events_of second
grow large 200Mi
watch_shows 20 'VolumeResizeFailed: the volumes on node "node-2" add up to more than its disk' events_of large
kubectl delete pod/large pvc/large > /dev/null
ready second
lacks large on node-2 'ls /run/disk/volumes' || die "the deleted volume's directory is still there"
ok "a class has its own directory; without overcommit a claim waits for space"

on node-2 'mkdir /run/disk/volumes/pvc-1_default_lost'
"$CARAVEL" doctor > "$LAB/doctor.txt" || true
gives 'node-2 has volume data without a PersistentVolume: /run/disk/volumes/pvc-1_default_lost' sed -n 's/.*orphaned-volume *node //p' "$LAB/doctor.txt"
ok "doctor names the directory that has no PersistentVolume, and no other"

pod elsewhere 'persistentVolumeClaim: {claimName: only}' 'nodeSelector: {kubernetes.io/hostname: node-2}' | create
eventually 30 shows 'the volume of claim only is on node-1' "$CARAVEL" explain-pending elsewhere
kubectl delete pod/elsewhere > /dev/null
ok "explain-pending names the node that holds a volume"

{ claim roomy disk 2Mi && user roomy 'nodeSelector: {kubernetes.io/hostname: node-1}'; } | create
ready roomy
{ claim huge disk 1Ti && user huge 'nodeSelector: {kubernetes.io/hostname: node-1}'; } | create
ready huge
watch_shows 20 StorageOvercommitted events_of huge
kubectl exec huge -- sh -c 'dd if=/dev/zero of=/data/file bs=1M; i=0; while touch /data/$((i += 1)); do :; done' 2> /dev/null || true
ok "by default a claim larger than every disk still gets a volume, with a warning"
end_of_main_path

watch_shows 60 'VolumeOverCapacity: Volume "v" uses 3Mi, more than its size of 1Mi' events_of small
metrics=$(kubectl get --raw "/api/v1/nodes/$(node_of small)/proxy/metrics")
has "$metrics" 'capacity_bytes{namespace="default",persistentvolumeclaim="small"} 1048576'
has "$metrics" 'used_bytes{namespace="default",persistentvolumeclaim="small"} 3145728'
grow small 5Mi
kubectl wait '--for=jsonpath={.status.capacity.storage}=5Mi' pvc/small --timeout=20s > /dev/null
watch_shows 30 "VolumeFull: Volume \"v\" is full: the node's disk has no space left" events_of huge
kubectl delete pod/huge pvc/huge > /dev/null
eventually 30 kubectl exec roomy -- sh -c 'echo again > /data/file'
ok "use beyond the size and a full disk are reported; a volume on a full disk can be deleted"

on node-1 'umount --lazy /run/disk'
{ claim homeless disk 1Mi && user homeless 'nodeSelector: {kubernetes.io/hostname: node-1}'; } | create
watch_shows 30 '"/run/disk":null' kubectl get node node-1 -o yaml
gives '' on node-1 'ls -A /run/disk'
kubectl delete pod/homeless pvc/homeless > /dev/null
ok "no volume is created in a mount point while its disk is missing"

moved=$(node_of small) volume=$(kubectl get pvc small -o 'jsonpath={.spec.volumeName}')
lab reboot "$moved" --no-start
on "$moved" 'cp -a /var/lib/caravel/node /var/lib/caravel/moved && echo "node-data-dir: /var/lib/caravel/moved" >> /etc/caravel/config.yaml'
lab start "$moved"
watch_shows 90 'the volume exists twice' events_of small
on "$moved" 'mv /var/lib/caravel/node /var/lib/caravel/former'
eventually 90 kubectl exec small -- test -s /data/file
kubectl delete pod/small pvc/small > /dev/null
eventually 60 gives '' kubectl get pv "$volume" --ignore-not-found
gives '' on "$moved" 'ls /var/lib/caravel/moved/volumes'
ok "a volume that was copied with the data directory waits until its original is gone, and is then mounted and deleted there"
