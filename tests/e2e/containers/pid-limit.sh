#!/usr/bin/env bash
# The node's setting pod-max-pids.
# seconds: 5
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --node-config 'pod-max-pids: 50'
# shellcheck disable=SC2016 # for the pod's shell
kubectl run forks --image=busybox:1.36 --restart=Never -- sh -c 'for i in $(seq 100); do sleep 60 & done; wait' > /dev/null
eventually 60 shows "can't fork" kubectl logs forks
ok "a pod's processes are limited"
