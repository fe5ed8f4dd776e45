#!/usr/bin/env bash
# A shared class on Debian's GlusterFS, with a replica on each of three hosts.
# tags: own-lab
# seconds: 60
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/storage/volumes.bash
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
# shellcheck source=tests/e2e/support/gluster.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/gluster.bash"
command -v glusterd > /dev/null || skip "GlusterFS is not installed"
own_lab --nodes 2
gluster_up node-1 node-2 server-1
brick=$LAB/gluster/server-1/brick

# Its container exits when /exit appears.
mounts() { # POD CLAIM NODE [SPEC-FIELDS]
  pod "$1" "persistentVolumeClaim: {claimName: $2}" "nodeName: $3, ${4:-}" | sed "s|sleep, '600'|sh, -c, 'until [ -e /exit ]; do sleep 0.3; done'|"
}
inside() { kubectl exec "$1" -- sh -c "$2"; }
home_of() { echo "/var/lib/kubelet/pods/$(kubectl get pod "$1" -o 'jsonpath={.metadata.uid}')/volumes/caravel.io~shared-fs/*"; }
clients() { # NODE
  # shellcheck disable=SC2016 # for the host's shell
  on "$1" 'pgrep --ns $$ --nslist net -f "^glusterfs --no-daemon" | wc -l'
}

{
  gluster_class shared 'allowVolumeExpansion: true, mountOptions: [noexec, attribute-timeout=0]'
  gluster_class kept 'reclaimPolicy: Retain'
  gluster_class wrong | sed 's/path: shared/path: none/'
  claim once shared 1Gi
  claim many kept 1Gi | sed 's/ReadWriteOnce/&, ReadWriteMany/'
  claim wrong wrong 1Gi
} | create
watch_shows 60 'glusterfs could not mount: ' events_of wrong
kubectl delete pvc wrong > /dev/null
kubectl wait --for=jsonpath='{.status.phase}'=Bound --timeout=60s pvc/once pvc/many > /dev/null
mounts earlier once node-1 | create
ready earlier
{
  mounts first once node-1 'securityContext: {runAsUser: 999, fsGroup: 4000}'
  mounts a many node-1 'securityContext: {fsGroup: 4000}'
  mounts b many node-2
  pod inline 'csi: {driver: shared-fs.caravel.io}' 'nodeName: node-2'
} | create
ready first a b
# Both pods use one client, which outlives the pod that started it.
gives "$(inside earlier 'stat -c %d /data')" inside first 'stat -c %d /data'
kubectl delete pod earlier --timeout=60s > /dev/null
mounts second once node-2 | create
inside first 'echo committed > /data/file'
inside a 'echo both > /data/file'
gives both inside b 'cat /data/file'
gives 4000 stat -c %g "$brick"/pvc-*_default_once/file
gives 0 stat -c %g "$brick"/pvc-*_default_many/file
shows noexec inside first 'grep /data /proc/mounts'
watch_shows 30 'Multi-Attach error' events_of second
watch_shows 30 'a shared volume needs a PersistentVolumeClaim' events_of inline
kubectl patch pvc once --patch '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}' > /dev/null
watch_gives 30 2Gi kubectl get pvc once -o 'jsonpath={.status.capacity.storage}'
shows 'only a server may use this path' api /api/v1/nodes/node-1/proxy/shares -X DELETE
ok "each claim has a directory; ReadWriteMany is on two nodes, and ReadWriteOnce on one, with one client"

hung=$(on node-1 "cat $(home_of a)/client.pid")
kill -STOP "$hung"
# A thread of the daemon that waited for the client could keep the daemon from exiting.
api /api/v1/nodes/node-1/proxy/metrics > /dev/null
eventually 30 pgrep --ns "$hung" --nslist net -f probe-volume
lab kill node-1
lab start node-1
mounts other many node-1 | create
ready other
gives committed inside first 'cat /data/file'
gives 3 clients node-1
ok "clients outlive the daemon, and a hung one delays no other pod"

kill -KILL "$hung"
on node-2 "umount $(home_of b)/mount"
for name in a b; do inside $name 'touch /exit' || true; done
for name in a b; do eventually 60 gives both inside $name 'test ! -e /exit && cat /data/file'; done
ok "a container that restarts gets its volume, although the client had died or the mount was gone"

kubectl delete pod a b other inline --timeout=60s > /dev/null
eventually 30 gives 1 clients node-1
lab reboot --no-start node-1
kubectl delete pod first --force 2> /dev/null > /dev/null
gives node-1 kubectl get volumeattachments -o 'jsonpath={..nodeName}'
kubectl taint node node-1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute > /dev/null
ready second
gives committed inside second 'cat /data/file'
ok "the out-of-service taint moves a dead node's volume, with its data"

kubectl delete pod/second pvc/once pvc/many --timeout=60s > /dev/null
eventually 90 gives 'many Released' kubectl get pv -o 'jsonpath={..claimRef.name} {..phase}'
lacks _once ls "$brick"
gives both cat "$brick"/pvc-*_default_many/file
eventually 30 gives 0 clients node-2
lacks shared-fs on node-2 'cat /proc/mounts'
ok "Delete removes the directory and Retain keeps it; no client or mount is left"

retained=$(basename "$brick"/pvc-*_default_many)
kubectl delete pv "${retained%%_*}" --timeout=60s > /dev/null
create << END
---
{kind: PersistentVolume, apiVersion: v1, metadata: {name: static}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
 csi: {driver: shared-fs.caravel.io, volumeHandle: $retained,
  volumeAttributes: {type: glusterfs, servers: '$(cut -d, -f3 "$LAB/gluster/servers")', path: shared}}}}
$(claim static '' 1Gi 'volumeName: static')
END
watch_gives 30 Bound kubectl get pvc static -o 'jsonpath={.status.phase}'
mounts static static node-2 'securityContext: {fsGroup: 5000}' | create
ready static
gives 5000 stat -c %g "$brick/$retained/file"
ok "fsGroup applies to a ReadWriteOnce volume without an fsType"
