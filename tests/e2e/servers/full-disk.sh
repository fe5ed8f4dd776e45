#!/usr/bin/env bash
# A server starts on a disk without free blocks or inodes, serves reads, and accepts the deletions that free the disk.
# long: 25 data
# tags: own-lab
# shellcheck disable=SC2016,SC2154 # the hosts have their own shell, and own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
# With --nat, the server's machine is a node too.
own_lab --nat --nodes 1 --disk-size 512Mi
is_refused() { shows 'is full' "$@" create configmap "c$RANDOM"; } # KUBECTL...

kubectl create -f - > /dev/null << 'END'
{apiVersion: v1, kind: ResourceQuota, metadata: {name: some}, spec: {hard: {pods: 9, persistentvolumeclaims: 9}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: writer}, spec: {template: {spec: {restartPolicy: Never, terminationGracePeriodSeconds: 1,
  nodeSelector: {kubernetes.io/hostname: server-1}, volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: main, image: "busybox:1.36", command: [sleep, 1d], volumeMounts: [{name: data, mountPath: /data}]}]}}}}
END
eventually 90 kubectl exec job/writer -- true
shows 'No space left' lab exec server-1 -- sh -c 'cd /var/lib/caravel/node/volumes/*_data && cat /dev/zero > log'
eventually 30 is_refused kubectl
lab kill server-1
lab start server-1
eventually 60 kubectl get job writer
is_refused kubectl
kubectl delete job/writer persistentvolumeclaim/data --timeout=90s > /dev/null
eventually 90 gives '' kubectl get pods,persistentvolumes --output name
eventually 30 kubectl create configmap after
ok 'a server and node restarts on a full disk; deleting the Job and its claim frees the disk'

# The second server has its keys and its kubeconfig on the full disk too.
small=/var/lib/caravel/small
on_node() { lab exec node-1 -- "$@"; }
small_kubectl() { on_node kubectl --kubeconfig $small/etc/kubeconfig.yaml "$@"; }
start() {
  on_node sh -c 'echo $$ > /run/small.pid; exec "$@"' - "$CARAVEL" server --config /dev/null --server-data-dir $small/data --etc-dir $small/etc \
    --https-listen-port 7443 --advertise-address 192.0.2.1 --bind-address 127.0.0.1 >> "$LAB/logs/small.log" 2>&1 &
  server=$!
}
stop() { on_node sh -c 'kill "$(cat /run/small.pid)"' && wait $server; }
on_node sh -c "mkdir $small && mount -t tmpfs -o size=128m,nr_inodes=100 small $small"
start
eventually 60 small_kubectl create configmap precious
for fill in "cat /dev/zero > $small/filler" "for i in \$(seq 100); do touch $small/filler-\$i; done"; do
  shows 'No space left' on_node sh -c "$fill"
  stop
  start
  eventually 60 small_kubectl get configmap precious
done
small_kubectl delete configmap precious > /dev/null
status=0
on_node "$CARAVEL" snapshot save --kubeconfig $small/etc/kubeconfig.yaml "$work/unproven.snapshot" 2> /dev/null || status=$?
is $status 3 'the exit status of a snapshot without a trial restore'
on_node sh -c "rm $small/filler*"
eventually 30 small_kubectl create configmap after
stop
on_node sh -c "rm -r $small/data/db/*"
start
! wait $server || die 'a server that had lost its datastore created a cluster'
on_node sh -c "rm -r $small/data $small/etc; for i in \$(seq 100); do touch $small/filler-\$i 2> /dev/null; done; true"
start
eventually 30 grep 'has no free inodes' "$LAB/logs/small.log"
ok 'a server starts without a free block or inode, and a new one names the lack of inodes'
