#!/usr/bin/env bash
# A shared class on Debian's CephFS, whose clients are evicted, killed and stopped. `deploy/setup/install-packages long` unpacks Ceph.
# long: 180
# tags: own-lab
# shellcheck disable=SC2154 # ceph_up sets $ceph_monitor
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/storage/volumes.bash
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
# shellcheck source=tests/e2e/storage/ceph.bash
source "$(dirname "${BASH_SOURCE[0]}")/ceph.bash"
programs=$(mktemp -d)
ceph_programs "$programs" || { rm -r "$programs" && skip "Debian's Ceph is not installed"; }
own_lab --nodes 2
finish() {
  local status=$?
  rm -r "$programs"
  leave_own_lab $status
}
trap finish EXIT
ceph_up server-1 > /dev/null

inside() { timeout 30 kubectl exec "$1" --container "$2" -- sh -c "$3"; } # POD CONTAINER SCRIPT
client_of() { on "$(node_of "$1")" "cat /var/lib/kubelet/pods/$(kubectl get pod "$1" -o 'jsonpath={.metadata.uid}')/volumes/*shared-fs/*/client.pid"; }
restarts() { kubectl get pod "$1" -o "jsonpath={.status.containerStatuses[?(@.name==\"$2\")].restartCount}"; } # POD CONTAINER
# The containers `whole` and `part` mount the volume, and `none` does not. Each exits when /exit appears.
three_containers() { # POD NODE RESTART-POLICY
  local common="image: 'busybox:1.36', command: [sh, -c, 'until [ -e /exit ]; do sleep 0.3; done']"
  echo "---
{kind: Pod, apiVersion: v1, metadata: {name: $1}, spec: {nodeName: $2, restartPolicy: $3, terminationGracePeriodSeconds: 0,
 volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],
 containers: [{name: whole, $common, volumeMounts: [{name: v, mountPath: /data}]},
  {name: part, $common, volumeMounts: [{name: v, mountPath: /data, subPath: part}]}, {name: none, $common}]}}"
}
both_read() { # POD
  eventually 120 gives committed inside "$1" whole 'test ! -e /exit && touch /data/new && cat /data/part/file'
  eventually 120 gives committed inside "$1" part 'touch /data/new && cat /data/file'
}
class() { # NAME MOUNT-OPTION
  echo "---
{kind: StorageClass, apiVersion: storage.k8s.io/v1, metadata: {name: $1}, provisioner: caravel.io/shared-fs, mountOptions: [$2],
 parameters: {type: cephfs, servers: '$ceph_monitor', path: /, secretName: ceph, secretNamespace: default}}"
}

ceph_run ceph fs authorize cephfs client.caravel / rw > /dev/null
kubectl create secret generic ceph --from-literal=userID=caravel --from-literal=userKey="$(ceph_run ceph auth get-key client.caravel)" > /dev/null
{
  class ceph sync
  class mistyped no-such-option
  claim data ceph 1Gi | sed 's/ReadWriteOnce/ReadWriteMany/'
  claim mistyped mistyped 1Gi
} | create
watch_shows 60 --no-such-option events_of mistyped
kubectl delete pvc mistyped > /dev/null
watch_gives 60 Bound kubectl get pvc data -o 'jsonpath={.status.phase}'
{ three_containers app node-1 Always && three_containers once node-2 Never; } | create
ready app once
inside app part 'echo committed > /data/file && sync /data/file'
both_read once
watch_shows 60 'VolumeGuaranteeMissing: Volume "v" is mounted without these mountOptions' events_of app
ok "two nodes share a claim, and an event names an option that is unknown or without effect"

client=$(client_of app)
group=$(sed -n 's/^[0-9]*:\(memory\)\?://p' "/proc/$client/cgroup" | grep /mounts/)
gives 0 cat "/proc/$client/oom_score_adj"
ok "a client has its own cgroup and no OOM protection"

ceph_run ceph tell mds.a client evict client_metadata.entity_id=caravel > /dev/null
watch_shows 60 'Container part cannot read volume "v", will be restarted' events_of app
both_read app
differs "$client" client_of app
watch_shows 60 VolumeNotResponding events_of once
is "$(restarts app none) $(kubectl get pod once -o 'jsonpath={.status.phase}')" '0 Running'
ok "an evicted client is replaced without a liveness probe, and a pod that may not restart is reported"

kill -KILL "$(client_of app)"
inside app whole 'touch /exit' || true
both_read app
ok "after one container's restart has replaced a dead client, the other leaves the old mount too"

client=$(client_of app) before=$(restarts app whole)
kill -STOP "$client"
watch_shows 60 'Volume "v" does not respond' events_of app
kill -CONT "$client"
both_read app
is "$(client_of app) $(restarts app whole)" "$client $before"
ok "a client that does not respond is reported and kept"

kubectl delete pod/app pod/once pvc/data --timeout=120s > /dev/null
eventually 90 gives '' kubectl get pv -o name
lacks shared-fs on node-1 'cat /proc/mounts'
gives '' find /sys/fs/cgroup -path "*${group%/*}/*" -type d
ok "no mount or cgroup is left"
