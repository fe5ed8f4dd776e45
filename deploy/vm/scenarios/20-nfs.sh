#!/bin/bash
# NFS volumes and a shared class on Debian's NFS server, and a server that stops answering.
# images: nginx
# shellcheck source=deploy/vm/lib.bash
source /opt/vm/lib.bash

server=10.0.2.15 share=/srv/nfs
mkdir -p $share /etc/nfs.conf.d
chmod 777 $share
echo "$share *(rw,sync,insecure,no_root_squash,no_subtree_check)" > /etc/exports
printf '[nfsd]\ngrace-time=10\nvers4.0=y\n' > /etc/nfs.conf.d/vm.conf
systemctl start nfs-server
# The node must start it again for the locks of version 3.
systemctl stop rpc-statd
trap 'nft delete table inet outage 2> /dev/null || true' EXIT
inline() { sleeper "$1" "volumes: [{name: v, nfs: {server: $server, path: $2, ${3:-}}}]" 'volumeMounts: [{name: v, mountPath: /data}]'; }
options() { kubectl exec "$1" -- grep ' /data ' /proc/mounts; }

static_volume v3 "nfs: {server: $server, path: $share}, mountOptions: [nfsvers=3, noatime]"
static_volume v4 "nfs: {server: caravel-vm, path: $share}, mountOptions: [vers=4.0, hard, retry=1]"
static_volume newest "nfs: {server: $server, path: $share}"
user v3 v3
user v4 v4 'securityContext: {fsGroup: 4000}' 'subPath: part'
user newest newest
inline reader $share 'readOnly: true'
inline missing /srv/none
ready v3 v4 newest reader
has "$(options v3)" noatime,vers=3
has "$(options v3)" local_lock=none
has "$(options v4)" vers=4.0
has "$(options newest)" vers=4.2
kubectl exec v4 -- sh -c 'echo shared > /data/file'
is "$(kubectl exec v3 -- cat /data/part/file) $(< $share/part/file)" 'shared shared'
is "$(stat -c %g $share/part/file)" 0 'fsGroup does not apply to NFS'
has "$(kubectl exec reader -- touch /data/file 2>&1 || true)" 'Read-only file system'
until_ok 120 prints "NFS server $server: mount /srv/none: No such file" events missing
# A scrape omits a volume that takes over 2 s to measure.
until_ok 60 prints 'kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="v3"}' node_metrics
kubectl delete pod missing --now > /dev/null
say 'NFS 3, 4.0 and 4.2 share an export; mountOptions, subPath and readOnly apply'

if [[ -x /opt/acceptance/run ]]; then
  printf '#!/bin/sh\nexec sh -c "$2"\n' > /tmp/node-exec
  chmod +x /tmp/node-exec
  (
    # The suite gives some calls 6 s, which an emulated kubectl can need only to start.
    timeout() { if [[ $1 =~ ^[0-9]+$ ]]; then command timeout $((10 * $1)) "${@:2}"; else command timeout "$@"; fi; }
    export -f timeout
    ACC_NFS=$server:$share ACC_NODE_EXEC=/tmp/node-exec /opt/acceptance/run --timeout 400 001-nfs-mount
  )
else
  skip 'the acceptance case needs the suite; set ACCEPTANCE to its directory'
fi

nft 'table inet outage { chain in { type filter hook input priority -500; tcp dport 2049 drop; }; }'
inline late $share
kubectl create --validate=false -f - > /dev/null <<< '---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: disk}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}'
user other disk
ready other
until_ok 120 prints "NFS server $server: no response" events late
until_ok 120 prints 'VolumeNotResponding: Volume "v" does not respond' events newest
until_ok 60 prints 'persistentvolumeclaim="disk"' node_metrics
metrics=$(node_metrics)
[[ $metrics != *'persistentvolumeclaim="newest"'* ]]
say 'the server is down: its pods get events; other pods start and keep their statistics'

# With the attribute cache gone, every access to the mount waits for the server.
echo 2 > /proc/sys/vm/drop_caches
id=$(kubectl get pod v4 -o jsonpath='{.status.containerStatuses[0].containerID}')
echo 1 > "$(find /sys/fs/cgroup -type d -name "*${id#*://}*" -print -quit)/cgroup.kill"
until_ok 180 prints 'subPath for volumeMount "v" of container "main": timed out' kubectl get pod v4 -o 'jsonpath={..waiting.message}'
say "a container's restart waits for its subPath"

kill_daemon
sleeper after
ready after
kubectl delete pod v3 reader late other after --timeout=180s > /dev/null
is "$(kubectl get pod newest -o jsonpath='{.status.phase} {.status.containerStatuses[0].restartCount}')" 'Running 0'
inline waiting $share
say 'a new daemon starts pods, and deletes those of the dead server'

nft delete table inet outage
until_ok 300 kubectl exec v4 -- true
ready waiting
is "$(kubectl exec newest -- cat /data/part/file) $(kubectl exec v4 -- cat /data/file)" 'shared shared'
kubectl delete pod v4 newest waiting --timeout=120s > /dev/null
kubectl delete pvc/{v3,v4,newest,disk} pv/{v3,v4,newest} --timeout=120s > /dev/null
is "$(grep -c kubernetes.io~nfs /proc/mounts || true) $(< $share/part/file)" '0 shared' 'mounts left, and the data'
say 'the server is back: its pods continue with their data'

kubectl create --validate=false -f - > /dev/null <<END
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: nfs}, provisioner: caravel.io/shared-fs,
 parameters: {type: nfs, servers: $server, path: $share}, mountOptions: [noatime]}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: once},
 spec: {storageClassName: nfs, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: beside},
 spec: {storageClassName: nfs, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
END
user writer once 'securityContext: {fsGroup: 4000}'
user peer once
user neighbour beside
ready writer peer neighbour
has "$(options writer)" noatime,vers=4.2
kubectl exec writer -- sh -c 'echo committed > /data/file'
file=$(echo $share/pvc-*_default_once/file)
is "$(stat -c %g "$file") $(kubectl exec peer -- cat /data/file)" '4000 committed'
is "$(kubectl exec peer -- stat -c %d /data)" "$(kubectl exec writer -- stat -c %d /data)" 'the superblock'
kubectl delete pod peer --timeout=180s > /dev/null
say 'a shared class gives a claim its own directory, and its pods one client'

kubectl annotate pod writer caravel.io/fencing=lease > /dev/null
uid=$(kubectl get pod writer -o 'jsonpath={.metadata.uid}')
until_ok 120 prints "$uid" kubectl -n kube-node-lease get lease caravel-vm -o yaml
# The write is made during the outage, on a file that is already open. Closing any copy of its descriptor would wait for the server.
kubectl exec writer -- sh -c 'exec 3<> /data/file; read -r line <&3
  (until [ -e /go ]; do sleep 1; done; echo stale; rm /go; sleep 3600) >&3 2> /dev/null &'
nft 'table inet outage { chain in { type filter hook input priority -500; tcp dport 2049 drop; }; }'
kubectl exec writer -- touch /go
until_ok 60 kubectl exec writer -- test ! -e /go
live=$(ls /var/lib/kubelet/pods/"$uid"/volumes/caravel.io~shared-fs/*/live)
kill -STOP "$(daemon)"
aborted=yes
until_ok 120 test ! -e "$live" || aborted=no
nft delete table inet outage
kill -CONT "$(daemon)"
is $aborted yes 'the mount was aborted'
until_ok 300 kubectl exec neighbour -- touch /data/other
sync
is "$(< "$file")" committed 'the write of the fenced pod'
say "fencing discards a pod's dirty pages, and another volume's mount continues"

kubectl delete pod/{writer,neighbour} pvc/{once,beside} storageclass/nfs --ignore-not-found --timeout=180s > /dev/null
until_ok 180 test ! -e "${file%/*}"
until_ok 60 awk '/caravel.io~shared-fs/ { exit 1 }' /proc/mounts
systemctl stop nfs-server
say 'the directory is deleted with its claim'
