#!/usr/bin/env bash
# The node's setting pod-max-pids.
# seconds: 8
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --node-config 'pod-max-pids: 50'
# shellcheck disable=SC2016 # for the pod's shell
kubectl run forks --image=busybox:1.36 --restart=Never -- sh -c 'for i in $(seq 100); do sleep 60 & done; wait' > /dev/null
eventually 60 shows "can't fork" kubectl logs forks
watch_shows 30 pod/forks kubectl get events --field-selector reason=PIDLimitReached
ok "a pod's processes are limited, and an event says so"

kubectl run idle --image=busybox:1.36 -- sleep 600 > /dev/null
kubectl wait --for=condition=Ready pod/idle --timeout=60s > /dev/null
uid=$(kubectl get pod idle --output 'jsonpath={.metadata.uid}')
config=$LAB/hosts/node-1/etc/config.yaml
limit() { cat /sys/fs/cgroup{,/pids}"$(sed -n 's/^cgroup-parent: //p' "$config")/kubepods/besteffort/pod$uid/pids.max" 2> /dev/null || true; }
lab stop node-1
sed -i /^pod-max-pids/d "$config"
lab start node-1
eventually 30 gives $(($(sort -n /proc/sys/kernel/{pid_max,threads-max} | head -n 1) / 4)) limit
ok "the default is a quarter of the kernel's maximum, and applies to pods that already run"
