#!/usr/bin/env bash
# A pod fills its node's disk, then its inodes. The node evicts that pod and no other, and the pressure ends.
# seconds: 20
# long: 80
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --server-config 'terminated-pod-gc-threshold: 2' --node-config 'eviction-pressure-transition-period: 0s' \
  --node-config 'eviction-soft: nodefs.inodesFree<50%' --node-config 'eviction-soft-grace-period: nodefs.inodesFree=1s' \
  --node-config 'eviction-max-pod-grace-period: 20'
lab stop node-1
lab exec node-1 -- mount -t tmpfs -o size=64m,nr_inodes=2000 small /var/lib/kubelet
lab start node-1
pod() { # NAME SCRIPT
  kubectl create -f - > /dev/null << END
---
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: node-1, restartPolicy: Never, volumes: [{name: d, emptyDir: {}}], containers: [
  {name: main, image: "busybox:1.36", volumeMounts: [{name: d, mountPath: /d}], command: [sh, -c, 'trap "sleep 4; exit 9" TERM; $2; sleep 3600 & wait']}]}}
END
}
evicted() { # NAME: its exit code and message
  kubectl wait '--for=jsonpath={.status.phase}=Failed' "pod/$1" --timeout=90s > /dev/null
  is "$(kubectl get pod "$1" --output 'jsonpath={.status.reason} {.status.conditions[?(@.type=="DisruptionTarget")].status}')" 'Evicted True'
  kubectl get pod "$1" --output 'jsonpath={..terminated.exitCode} {.status.message}'
}
pod modest 'echo small > /d/file'
# With this pod, the second eviction exceeds the threshold of terminated pods.
pod failed 'exit 1'
kubectl wait '--for=jsonpath={.status.phase}=Failed' pod/failed --timeout=90s > /dev/null
kubectl wait --for=condition=Ready pod/modest --timeout=90s > /dev/null
pod bytes 'head -c 62000000 /dev/zero > /d/big'
has "$(evicted bytes)" '137 The node was low on resource: ephemeral-storage.'
end_of_main_path
watch_shows 40 False node_condition node-1 DiskPressure status
pod inodes 'seq 1500 | sed s,^,/d/, | xargs touch'
has "$(evicted inodes)" '9 The node was low on resource: inodes.'
watch_shows 40 False node_condition node-1 DiskPressure status
is "$(kubectl get pod modest --output 'jsonpath={.status.phase}')" Running
ok "a hard threshold evicts at once, a soft one with a grace period, and only the pod that uses most"

kubectl wait --for=delete pod/bytes --timeout=60s > /dev/null
ok "terminated pods above the threshold are deleted"

lab stop node-1
lab exec node-1 -- sh -c 'mkdir -p /var/lib/kubelet/volumes /var/lib/caravel/node/volumes && mount --bind /var/lib/kubelet/volumes /var/lib/caravel/node/volumes'
lab start node-1
kubectl create -f - > /dev/null << 'END'
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: writer}, spec: {volumes: [{name: d, persistentVolumeClaim: {claimName: data}}], containers: [
  {name: main, image: "busybox:1.36", volumeMounts: [{name: d, mountPath: /d}],
   command: [sh, -c, 'while :; do head -c 2000000 /dev/zero >> /d/log; sleep 0.2; done']}]}}
END
watch_shows 90 'more than its size of 1Mi' kubectl get pod writer --output 'jsonpath={.status.message}'
lab exec node-1 -- sh -c 'cat /dev/zero > /var/lib/kubelet/volumes/rest' 2> /dev/null || true
watch_shows 40 True node_condition node-1 DiskPressure status
# The node evicts in the same check that sets the condition.
sleep 3
is "$(kubectl get pod modest --output 'jsonpath={.status.phase}:{.status.reason}')" Running:
ok "a pod whose volume is over its size is stopped, and a pod that would free nothing is not"
