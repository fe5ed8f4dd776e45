#!/usr/bin/env bash
# A node corrects its own status, and that of its pods.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
node='node-1'

# As after a time without a way to the servers: the node is there, and its conditions say otherwise.
is "$(kubectl patch node "$node" --subresource=status -o jsonpath='{.status.conditions[?(@.type=="Ready")].status}' \
  -p '{"status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}}')" Unknown
eventually 30 bash -c "[[ \$(kubectl get node $node -o jsonpath='{.status.conditions[?(@.type==\"Ready\")].status} {.spec.taints}') == 'True ' ]]"
ok 'a node that was called unknown says that it is ready, and loses its taints'

k run web --image=busybox:1.36 --overrides='{"spec": {"terminationGracePeriodSeconds": 1}}' -- sleep 3600 > /dev/null
version='jsonpath={.status.nodeInfo.kubeletVersion}' restarts='jsonpath={.status.containerStatuses[0].restartCount}'
real=$(kubectl get node "$node" -o "$version")
is "$(kubectl patch node "$node" --subresource=status -o "$version" -p '{"status": {"nodeInfo": {"kubeletVersion": "v1.0.0"}}}')" v1.0.0
k wait --for=condition=Ready pod/web --timeout=90s > /dev/null
is "$(k patch pod web --subresource=status -o "$restarts" --type=json -p '[{"op": "replace", "path": "/status/containerStatuses/0/restartCount", "value": 7}]')" 7
watch_gives 60 0 k get pod web -o "$restarts"
watch_gives 60 "$real" kubectl get node "$node" -o "$version"
ok "a node corrects what the API says of its version and its pods"
