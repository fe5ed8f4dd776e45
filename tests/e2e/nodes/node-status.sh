#!/usr/bin/env bash
# A node corrects its own status.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
node='node-1'

# As after a time without a way to the servers: the node is there, and its conditions say otherwise.
is "$(kubectl patch node "$node" --subresource=status -o jsonpath='{.status.conditions[?(@.type=="Ready")].status}' \
  -p '{"status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"}]}}')" Unknown
eventually 30 bash -c "[[ \$(kubectl get node $node -o jsonpath='{.status.conditions[?(@.type==\"Ready\")].status} {.spec.taints}') == 'True ' ]]"
ok 'a node that was called unknown says that it is ready, and loses its taints'
