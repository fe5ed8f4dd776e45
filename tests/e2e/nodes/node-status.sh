#!/usr/bin/env bash
# A node corrects its own status. The simulation has that of its pods, in timers/node-status.story.
# long: 20
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
node='node-1'

# As after a time without a way to the servers: the node is there, and its conditions say otherwise.
is "$(kubectl patch node "$node" --subresource=status -o jsonpath='{.status.conditions[?(@.type=="Ready")].status}' \
  -p '{"status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}}')" Unknown
eventually 30 bash -c "[[ \$(kubectl get node $node -o jsonpath='{.status.conditions[?(@.type==\"Ready\")].status} {.spec.taints}') == 'True ' ]]"
ok 'a node that was called unknown says that it is ready, and loses its taints'

version='jsonpath={.status.nodeInfo.kubeletVersion}'
real=$(kubectl get node "$node" -o "$version")
is "$(kubectl patch node "$node" --subresource=status -o "$version" -p '{"status": {"nodeInfo": {"kubeletVersion": "v1.0.0"}}}')" v1.0.0
watch_gives 60 "$real" kubectl get node "$node" -o "$version"
ok "a node corrects what the API says of its version"
