#!/usr/bin/env bash
# A dual-stack cluster on two segments: routes and VXLAN, Services, DNS, policies, what `doctor --network` says of faults, and
# WireGuard, switched on and off while it runs.
# seconds: 20
# long: 80
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
# shellcheck source=tests/e2e/support/capture.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/capture.bash"
own_lab --nodes 3 --segments 2 --ip-family dual
web_pods 1 2 3
ips() { field "pod/$1" '{.status.podIPs[*].ip}'; }
read -r four six <<< "$(ips on-2)"
read -r near_four near_six <<< "$(ips on-3)"
read -r own_four own_six <<< "$(ips on-1)"
has "$(on node-1 "ip route get $four; ip route get $six" | grep -c caravel-vxlan)" 2
has "$(on node-1 "ip route get $near_four; ip route get $near_six" | grep -c 'dev eth0')" 2
eventually 20 gives 1450 kubectl exec on-1 -- cat /sys/class/net/eth0/mtu
for ip in "$four" "$six" "$near_four" "$near_six"; do
  eventually 20 from_pod on-1 "$ip" 8080
  is "$(from_pod on-1 "$ip" 8080 /large | wc -c)" 1000000
done
has "$(from_pod on-1 "$four" 8080 /cgi-bin/client)" "$own_four"
has "$(from_pod on-1 "$six" 8080 /cgi-bin/client)" "$own_six"
ok "neighbours have direct routes and the others VXLAN, in both families and without NAT"

service far NodePort 80 'ipFamilyPolicy: RequireDualStack, selector: {node: "2"}'
port=$(field service/far '{.spec.ports[0].nodePort}')
read -r service_four service_six <<< "$(field service/far '{.spec.clusterIPs[*]}')"
for ip in "${service_four:?}" "${service_six:?}"; do
  for pod in on-1 on-2; do eventually 20 gives on-2 from_pod $pod "$ip" 80; done
  shows "$ip" kubectl exec on-1 -- nslookup far.default.svc.cluster.local.
  is "$(on node-1 "curl -sSg -m 3 --noproxy '*' http://$(bracketed "$ip")/")" on-2
done
read -r node_four node_six <<< "$(field node/node-1 '{.status.addresses[?(@.type=="InternalIP")].address}')"
for ip in "${node_four:?}" "${node_six:?}"; do is "$(fetch "$ip" "$port")" on-2; done
is "$(kubectl get endpointslices --selector=kubernetes.io/service-name=far --sort-by=.addressType -o 'jsonpath={..addressType}')" 'IPv4 IPv6'
kubectl patch service far -p '{"spec": {"ipFamilyPolicy": "SingleStack"}}'
gives IPv4 field service/far '{.spec.ipFamilies[*]}'
lacks fd00 kubectl get ipaddresses -o name
ok "a dual-stack Service answers pods, nodes and its node port, and gives a family back"

isolate() {
  kubectl create -f - << 'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-1}
spec:
  podSelector: {matchLabels: {node: "2"}}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{podSelector: {matchLabels: {node: "1"}}}]}]
END
  eventually 20 on node-2 'nft list table bridge caravel-policy'
  on node-2 'ip neighbour flush dev caravel0'
  for ip in "$four" "$six"; do
    eventually 20 fails_in_pod from_pod on-3 "$ip" 8080
    eventually 60 gives on-2 from_pod on-1 "$ip" 8080
  done
  fails_in_pod from_pod on-2 "$own_six" 8080
  kubectl delete networkpolicy only-1
}
isolate
ok "a policy holds across the tunnel, in both families"

received() { on node-2 'ip -s link show caravel-vxlan' | awk '/RX:/ { getline; print $2 }'; }
# A VXLAN header with the cluster's VNI, and a broadcast frame.
packet="printf '\\010\\0\\0\\0\\0\\0\\103\\0\\377\\377\\377\\377\\377\\377%060d' 0 > /tmp/packet-\$\$; for _ in \$(seq 50); do cat /tmp/packet-\$\$ > /dev/udp/$(host_ip node-2)/8472; done; rm /tmp/packet-\$\$"
before=$(received)
lab exec server-1 -- bash -c "$packet"
after=$(received)
((after - before < 50)) || die "a machine that is no node reached the tunnel"
lab exec node-1 -- bash -c "$packet"
(($(received) - before >= 50)) || die "a node did not reach the tunnel"
on node-2 'nft flush ruleset; ip link delete caravel-vxlan'
eventually 30 from_pod on-1 "$six" 8080
eventually 30 on node-2 'nft list table inet caravel-vxlan'
ok "only nodes can send into the tunnel, and it is restored"
end_of_main_path

doctor() { "$CARAVEL" doctor --network; }
router() { on router "nft 'add table inet t; delete table inet t; table inet t { chain c { type filter hook prerouting priority -450; $1 }; }'"; }
healthy() { doctor > "$work/doctor" || true; grep 'pods on 3 node(s) reach each other, DNS, a Service and its node port' "$work/doctor"; }
eventually 120 healthy
out=$(< "$work/doctor")
has "$out" 'VXLAN, not encrypted: node-1 <-> node-2, node-2 <-> node-3'
has "$out" 'routed, not encrypted: node-1 <-> node-3'
router 'udp dport 8472 drop;'
shows 'UDP port 8472 (VXLAN) is blocked from node-1 to node-2, from node-2 to node-1, from node-2 to node-3, from node-3 to node-2' doctor
router 'udp dport 8472 udp length > 1380 drop;'
shows 'pods have the MTU 1450, but only 1350 bytes get through' doctor
eventually 60 lacks caravel-doctor kubectl get namespaces
ok "doctor names the blocked port and the wrong MTU"

router ''
for pod in on-2 on-3; do kubectl exec $pod -- sh -c 'yes top-secret | head -c 300000 > /tmp/secret'; done
transfer() {
  for ip in "$four" "$six" "$near_four" "$near_six"; do eventually 60 shows top-secret from_pod on-1 "$ip" 8080 /secret || return; done
  eventually 60 shows top-secret from_pod on-1 "$(host_ip node-2)" "$port" /secret
}
capture transfer
grep -qa top-secret "$work/packets" || die "the capture does not see clear text"
echo 'pod-encryption: wireguard' >> "$LAB/hosts/server-1/etc/config.yaml"
lab stop server-1
lab start server-1
eventually 60 on node-1 "ip route get $(host_ip node-2) from $own_four iif caravel0 | grep caravel-wg"
eventually 60 gives 1400 kubectl exec on-1 -- cat /sys/class/net/eth0/mtu
for pair in 'node-2 node-3' 'node-3 node-1' 'node-2 node-1'; do
  # shellcheck disable=SC2086 # two nodes
  eventually 60 gives direct wireguard_path $pair
done
capture transfer
only_encrypted top-secret
isolate
on node-3 'echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter'
eventually 60 gives on-2 on node-3 "curl -sS -m 3 --noproxy '*' http://$(host_ip node-2):$port/"
ok "WireGuard is switched on under running pods, also for their traffic to a node's address, and a policy holds across it"

key=network.caravel.io/wireguard-key
shows 'is the key of node "node-2"' kubectl annotate --overwrite node node-3 "$key=$(field node/node-2 "{.metadata.annotations.${key//./\\.}}")"
lab kill node-2
kubectl annotate node node-2 "$key-"
eventually 60 gives none wireguard_path node-1 node-2
dropped() { on node-1 'nft list chain inet caravel-wg leaving' | grep -c "$1.*packets [1-9]"; } # PATTERN: by how many such rules
is_dropped() { fails_in_pod from_pod on-1 "$(host_ip node-2)" "$port" && dropped @nodes; }
capture eventually 60 is_dropped
gives 0 captured tcp port "$port" || die 'packets are in clear text'
rm "$LAB/hosts/node-2/lib/node/wireguard/key"
lab start node-2
eventually 60 gives on-2 from_pod on-1 "$(host_ip node-2)" "$port"
ok "a key cannot be copied, and its node gets no clear text while it is replaced"

netns=$(on node-1 'findmnt -nlo TARGET -t nsfs' | grep "$(field pod/on-1 '{.metadata.uid}').*net")
lab kill node-1
on node-1 'ip link delete caravel-wg'
leak() {
  for ip in "$near_four" "$near_six" "$(host_ip node-2)"; do
    on node-1 "nsenter --net=$netns curl -gs -m 1 --noproxy '*' http://$(bracketed "$ip"):$port/" || true
  done
  (($(dropped daddr) == 3))
}
capture eventually 60 leak
gives 0 captured tcp port "$port" || die 'packets are in clear text'
lab start node-1
eventually 60 gives on-2 from_pod on-1 "$six" 8080
ok "without its link, a node sends nothing in clear text"

kubectl annotate --overwrite servicecidr kubernetes network.caravel.io/pod-encryption=none
eventually 60 gives 1450 kubectl exec on-1 -- cat /sys/class/net/eth0/mtu
eventually 60 gives on-2 from_pod on-1 "$four" 8080
eventually 60 on node-1 '! (ip link show caravel-wg || ip rule | grep 167 || nft list table inet caravel-wg || test -e /var/lib/caravel/node/wireguard)'
ok "switched off, it leaves nothing behind"
