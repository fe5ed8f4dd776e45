#!/usr/bin/env bash
# An application on two nodes behind different NATs: it is reached, autoscaled and read, and the wire shows no clear text.
# seconds: 30
# long: 70
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
# shellcheck source=tests/e2e/support/capture.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/capture.bash"
# shellcheck source=tests/e2e/network/callers.bash
source "$(dirname "${BASH_SOURCE[0]}")/callers.bash"
own_lab --nat --ip-family dual --server-config 'horizontal-pod-autoscaler-sync-period: 2s'
web_pods 1 2
host_pods server-1 node-2
read -r four six <<< "$(field pod/on-2 '{.status.podIPs[*].ip}')"
service far NodePort 80 'selector: {node: "2"}'
node_port=$(field service/far '{.spec.ports[0].nodePort}')
eventually 60 gives 'relayed server-1' wireguard_path node-1 node-2
eventually 60 gives direct wireguard_path node-1 server-1
for target in "$four 8080" "$six 8080" "far 80"; do
  # shellcheck disable=SC2086 # a host and a port
  eventually 60 gives on-2 from_pod on-1 $target
done
eventually 60 gives on-2 fetch "$(host_ip server-1)" "$node_port"
kubectl exec on-2 -- sh -c 'yes top-secret | head -c 300000 > /tmp/secret'
transfer() {
  for ip in "$four" "$six"; do eventually 60 shows top-secret from_pod on-1 "$ip" 8080 /secret || return; done
  eventually 60 shows "$(field pod/on-1 '{.status.podIP}')" from_pod on-1 "$four" 8080 /cgi-bin/client
}
capture transfer
only_encrypted top-secret
# Inside the lab: from this machine, a connection to a private address would leave it.
healthy() { lab exec server-1 -- "$CARAVEL" doctor --network | tee "$work/doctor"; }
eventually 120 healthy
out=$(< "$work/doctor")
has "$out" 'WireGuard, relayed by server-1: node-1 <-> node-2'
has "$out" 'WireGuard, direct: node-1 <-> server-1, node-2 <-> server-1'
ok "pods behind two NATs reach each other through the server's node, encrypted and with their own addresses"

call_both_ways() { call_host_pod server-1 node-2 && call_host_pod node-2 server-1; }
capture call_both_ways
host_pods_were_encrypted
ok "pods, nodes and the Ingress proxy reach hostNetwork pods on both sides of a NAT, encrypted"
end_of_main_path

key=$(< "$LAB/hosts/node-1/lib/node/wireguard/key")
lacks "$key" kubectl get nodes --output yaml
pid=$(on node-1 'cut -d" " -f1 /run/caravel/wireguard.pid')
has "$(< "/proc/$pid/status")" $'Uid:\t4000000003'
lab kill node-2
lab reboot router-2
eventually 60 gives on-2 from_pod on-1 "$four" 8080
lab start node-2
kill -9 "$pid"
eventually 60 gives on-2 from_pod on-1 "$six" 8080
ok "traffic outlives a node's daemon, a NAT that forgets, and a restart of the WireGuard process"

kubectl cordon server-1
kubectl create -f - << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: busy}
spec:
  selector: {matchLabels: {app: busy}}
  template:
    metadata: {labels: {app: busy}}
    spec:
      terminationGracePeriodSeconds: 0
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: busy}}}
      containers:
      - name: busy
        image: busybox:1.36
        command: [sh, -c, 'echo "working on $NODE"; while :; do :; done']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        resources: {requests: {cpu: 5m}, limits: {cpu: 20m}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: busy}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: busy}
  maxReplicas: 2
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 20}}}]
END
watch_gives 180 2 field deployment/busy '{.status.readyReplicas}'
for node in node-1 node-2; do eventually 60 shows "working on $node" kubectl logs --selector app=busy; done
kubectl delete deployment busy --wait=false
ok "the application is autoscaled over both nodes, and its logs are read"

# WireGuard outlives the daemon.
lab kill node-2
near=$(field pod/on-1 '{.status.podIP}')
from_node() { on node-2 "curl -sS -m 3 --noproxy '*' http://$near:8080/"; }
eventually 60 gives on-1 from_node
kubectl delete node node-2
eventually 60 gives none wireguard_path node-1 node-2
eventually 60 gives none wireguard_path server-1 node-2
on node-2 'ip route show dev caravel-wg | grep -q via && kill -0 "$(cut -d" " -f1 /run/caravel/wireguard.pid)"'
shows 'curl: (' from_node
ok "a deleted node reaches no pod, although its WireGuard still runs"
