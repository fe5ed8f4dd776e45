#!/usr/bin/env bash
# A node waits for a cloud controller, and keeps what that writes. kubectl makes the writes of upstream's cloud node controller.
# seconds: 20
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 1 --nodes 1 --node-config 'cloud-provider: external'
config=$LAB/hosts/node-1/etc/config.yaml
address=$(sed -n 's/^node-ip: //p' "$config")
field() { kubectl get node node-1 --output "jsonpath=$1"; }
addresses() { field '{range .status.addresses[*]}{.type}={.address} {end}'; }
uninitialized=node.cloudprovider.kubernetes.io/uninitialized

has "$(field '{.spec.taints[*].key}')" $uninitialized
gives "$address" field '{.metadata.annotations.alpha\.kubernetes\.io/provided-node-ip}'
kubectl run web --image=busybox:1.36 -- sleep 3600 > /dev/null
kubectl wait --for=condition=PodScheduled=false pod/web --timeout=30s > /dev/null
ok "a new node takes no pods"

# This cloud has no private network, so it knows the node's address only as an external one.
kubectl taint node node-1 $uninitialized- > /dev/null
kubectl patch node node-1 --subresource=status --type=merge --patch '{"status": {"addresses": [
  {"type": "ExternalIP", "address": "'"$address"'"}, {"type": "Hostname", "address": "vm-1"}]}}' > /dev/null
expected="InternalIP=$address ExternalIP=$address Hostname=vm-1 "
gives "$expected" addresses
kubectl wait --for=condition=Ready pod/web --timeout=60s > /dev/null
gives reached kubectl exec web -- echo reached
ok "an initialized node runs pods"

printf '%s\n' 'provider-id: sample://vm-1' 'max-pods: 33' >> "$config"
lab stop node-1
lab start node-1
eventually 60 gives 'sample://vm-1 33' field '{.spec.providerID} {.status.capacity.pods}'
gives "$expected" addresses
lacks $uninitialized field '{.spec.taints[*].key}'
ok "a restart sets the provider ID, and keeps the cloud's addresses"
