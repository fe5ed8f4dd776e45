#!/usr/bin/env bash
# Host ports on loopback, and on the addresses and ports that the cluster itself uses.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"

pod p 'command: [httpd, -f, -h, /etc], ports: [{containerPort: 80, hostPort: 8041, hostIP: 127.0.0.1}]'
ready p
restart_node_of p
node=$(field pod/p .spec.nodeName)
eventually 30 lab exec "$node" -- curl -fsS -m 2 http://127.0.0.1:8041/hostname
ok "the host port answers on loopback"

api=$(kubectl get service kubernetes -o jsonpath='{.spec.clusterIP}')
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: squatter}
spec:
  nodeName: $node
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1.36
    command: [httpd, -f, -h, /etc]
    resources: {limits: {cpu: 100m}}
    ports:
    - {containerPort: 53, hostPort: 53, protocol: UDP}
    - {containerPort: 80, hostPort: 443, hostIP: $api}
    - {containerPort: 80, hostPort: 8042, hostIP: 127.0.0.1}
END
eventually 60 shows squatter lab exec "$node" -- curl -fsS -m 2 http://127.0.0.1:8042/hostname
has "$(k exec p -- nslookup kubernetes.default.svc.cluster.local)" "$api"
is "$(lab exec "$node" -- curl -fksS -m 10 "https://$api/livez")" ok
ok "host ports take over neither cluster DNS nor a Service"
