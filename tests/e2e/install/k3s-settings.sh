#!/usr/bin/env bash
# k3s's keys and drop-in files take effect, and the servers' network settings reach the nodes.
# seconds: 25
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 1 --server-config 'disable: [traefik, runtimes]' --server-config 'write-kubeconfig-mode: "0640"' \
  --server-config 'write-kubeconfig-group: 1234' --server-config 'flannel-backend: vxlan' --server-config 'secrets-encryption: true' \
  --server-config 'cluster-dns: 10.43.0.10' --server-config 'kube-apiserver-arg: [service-node-port-range=20000-20009]' \
  --node-config 'kubelet-arg: [max-pods=7, node-labels=from=k3s]'
server=$LAB/hosts/server-1/etc
inherited() { on node-1 'grep \"network\" /var/lib/caravel/node/tls/identity.json'; }

is "$(stat --format '%a %g' "$server/kubeconfig.yaml")" '640 1234'
is "$(field node/node-1 '{.status.capacity.pods} {.metadata.labels.from}')" '7 k3s'
gives '' kubectl get ingressclasses --output name
service web NodePort 80
has "$(field service/web '{.spec.ports[0].nodePort}')" 2000
has "$(inherited)" overlay=always
shows "k3s's secrets-encryption has no effect" on server-1 "$CARAVEL doctor"
ok 'mapped keys take effect, and doctor names a harmless one'

shows "the command line: k3s's kubelet-arg seccomp-default is not supported" on node-1 "$CARAVEL node --kubelet-arg seccomp-default"
shows "K3S_SELINUX: k3s's selinux is not supported" on node-1 "K3S_SELINUX=true $CARAVEL node"
ok 'a setting that guards access is refused by name'

mkdir "$server/config.yaml.d"
printf 'flannel-backend: none\ndisable-network-policy: true\n' > "$server/config.yaml.d/10-network.yaml"
lab stop server-1
lab start server-1
eventually 60 shows '"pod-network=cni disable-network-policy=true"' inherited
# The node has no CNI configuration.
eventually 60 gives False node_condition node-1 Ready status
ok "a drop-in on the server changes the nodes' network"
