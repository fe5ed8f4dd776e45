#!/usr/bin/env bash
# NetworkPolicies filter real packets: on one node, between nodes and through a Service.
# seconds: 35
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
read -r here there _ <<< "$(kubectl get nodes -o jsonpath='{.items[*].metadata.name}')"

pod() { # NAME NODE ROLE [FIRST-COMMAND]
  k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {role: $3}}
spec:
  nodeName: $2
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1.36
    command: [sh, -c, "${4:-:}; httpd -p 81 -h /etc; exec httpd -f -p 80 -h /etc"]
    ports: [{name: http, containerPort: 80}]
    readinessProbe: {httpGet: {port: 81, path: /hostname}, periodSeconds: 1}
    securityContext: {capabilities: {add: [NET_ADMIN]}}
END
}
policy() { printf '%s\n' 'apiVersion: networking.k8s.io/v1' 'kind: NetworkPolicy' "metadata: {name: $1}" "spec: $2" | k apply -f -; }
ip_of() { k get pod "$1" -o jsonpath='{.status.podIP}'; }
connects() { k exec "$1" -- sh -c "if nc -w 1 $2 $3 -e true; then echo open; else echo closed; fi"; }
open() { eventually 30 gives open connects "$@"; }
closed() { eventually 30 gives closed connects "$@"; }

pod db "$here" db
pod near "$here" app
pod far "$there" app
pod stranger "$here" other
k create service clusterip db --tcp=80
k set selector service db role=db
k wait pods --all --for=condition=Ready --timeout=90s
db=$(ip_of db) near=$(ip_of near) far=$(ip_of far)
link_local=$(k exec db -- ip -6 address show eth0 | awk '$1 == "inet6" { sub("/.*", "%eth0", $2); print $2 }')
open stranger db 80
if [[ $link_local ]]; then open stranger "$link_local" 80; else skip_part 'pods have no IPv6 link-local address'; fi

policy db '{podSelector: {matchLabels: {role: db}}, ingress: [{from: [{podSelector: {matchLabels: {role: app}}}], ports: [{port: http}]}]}'
closed stranger "$db" 80
closed stranger db 80
closed far "$db" 81
open near "$db" 80
open near db 80
open far db 80
k label pod far role=other --overwrite
closed far db 80
ok "ingress is limited to the selected pods and the named port, and follows labels"

[[ -z $link_local ]] || closed stranger "$link_local" 80
k exec stranger -- ip route add "$db" dev eth0
closed stranger "$db" 80
pings() { k exec near -- awk '/^Icmp: [A-Z]/ { for (i = 1; i <= NF; i++) if ($i == "InEchos") at = i } /^Icmp: [0-9]/ { print $at }' /proc/net/snmp; }
k exec stranger -- sh -c "ping -c 1 $near && ip address add $far/32 dev eth0 && ! ping -c 1 -W 1 -I $far $near" > /dev/null
is "$(pings)" 1 "only the ping from the pod's own IP arrives"
ok "a neighbour gets no further by IPv6, a direct route or a forged source"

policy out "{podSelector: {matchLabels: {role: job}}, policyTypes: [Ingress, Egress], egress: [
  {to: [{ipBlock: {cidr: ${far%.*.*}.0.0/16, except: [$near/32]}}], ports: [{port: 70, endPort: 80}]},
  {to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}]}]}"
pod job "$here" job "nc -w 1 $near 80 -e true 2> /dev/null && echo escaped || echo held"
k wait pod job --for=condition=Ready --timeout=60s
is "$(k logs job)" held
open job "$far" 80
closed job "$far" 81
closed job kubernetes.default 443
k exec job -- nslookup kubernetes.default.svc.cluster.local
api=$(kubectl get endpointslice kubernetes -o jsonpath='{.endpoints[0].addresses[0]}')
policy api "{podSelector: {matchLabels: {role: job}}, policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: $api/32}}]}]}"
open job kubernetes.default 443
ok "egress is limited from a pod's first packet; probes, DNS and the API work where allowed"

k label pod far role=app --overwrite
open far "$db" 80
lab kill "$here"
closed far "$db" 81
open far "$db" 80
lab start "$here"
eventually 60 k exec job -- true
is "$(connects job "$near" 80)" closed
lab exec "$here" -- nft flush ruleset
closed job "$near" 80
open job "$far" 80
ok "the rules outlive the daemon, and return after a flush"

as_node=(kubectl --as "system:node:$here" --as-group system:nodes)
shows Forbidden "${as_node[@]}" -n "$NS" get pod far
shows Forbidden kubectl --as nobody get --raw /caravel/v1/network-policy
k delete networkpolicies --all
open far db 80
open job "$near" 80
ok "nodes still cannot read each other's pods, and deleting the policies lifts them"
