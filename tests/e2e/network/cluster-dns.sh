#!/usr/bin/env bash
# Cluster DNS does what CoreDNS does, beside another DNS server on the node.
# seconds: 30
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 2
web_pods 1 2
resolve() { kubectl exec "${3:-on-1}" -- timeout 3 nslookup -type=a "$1." ${2:+"$2"}; } # NAME [SERVER] [POD]
doctor_says() { eventually 30 shows "$1" "$CARAVEL" doctor; }
# Holds a port on all addresses of a host, as long as a file exists.
hold() { # HOST PORT
  lab exec "$1" -- python3 -c '
import os, socket, sys, time
held = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
held.bind(("0.0.0.0", int(sys.argv[1])))
open(sys.argv[2], "w").close()
while os.path.exists(sys.argv[2]):
    time.sleep(0.2)' "$2" "$work/holds-$2" 2> /dev/null || true &
  eventually 20 test -e "$work/holds-$2"
}

hold node-1 53
lab_resolver=$(sed -n 's/^nameserver //p' "$LAB/hosts/node-1/resolv.conf")
echo 'nameserver 127.0.0.77 # nothing listens there' > "$LAB/hosts/node-1/resolv.conf"
eventually 20 fails_in_pod resolve www.caravel.test
kubectl -n kube-system create configmap kube-dns --from-literal=hosts=$'192.0.2.20 nas.home\nnonsense' \
  --from-literal=stubDomains="{\"caravel.test\": [\"$lab_resolver\"]}" > /dev/null
eventually 20 shows 192.0.2.20 resolve nas.home
shows "Address: $lab_resolver" resolve www.caravel.test
shows "$(host_ip node-2)" resolve node-2
doctor_says 'hosts: line 2'
ok "beside a program on port 53: stub zones, fixed hosts and node names"

kubectl -n kube-system apply -f - > /dev/null <<< '---
{apiVersion: v1, kind: Service, metadata: {name: chart},
  spec: {clusterIP: None, selector: {k8s-app: kube-dns}, ports: [{name: http-metrics, port: 9153}]}}'
endpoint=$(field node/node-2 '{.spec.podCIDR}' | sed 's|0/24|1|')
for name in kube-dns chart; do
  watch_shows 20 "$endpoint" kubectl -n kube-system get endpoints "$name" --output 'jsonpath={..addresses[*].ip}'
done
shows 192.0.2.20 resolve nas.home "$endpoint"
shows coredns_dns_requests_total from_pod on-1 "$endpoint" 9153 /metrics
ok "kube-dns has endpoints that answer and are scraped"

# Watches would hide a broken feed.
slice_watches() { api /metrics | awk '/^apiserver_longrunning_requests.*"endpointslices".*"cluster"/ { n += $NF } END { if (NR) print n + 0 }'; }
eventually 20 gives 0 slice_watches
shows 'caravel_node_feed_bytes_total{batch="change"}' api /metrics
ok "agents and DNS servers read the node feed"

echo 'dns-port: 53' >> "$LAB/hosts/node-1/etc/config.yaml"
lab stop node-1
lab start node-1
doctor_says 'its predecessor still serves'
eventually 20 shows 192.0.2.20 resolve nas.home
on node-1 "kill \$(cut -d ' ' -f 1 /run/caravel/dns.old)"
watch_shows 30 'set --dns-port to a free one' node_condition node-1 Ready message
rm "$work/holds-53"
eventually 20 shows 192.0.2.20 resolve nas.home
ok "a DNS server that cannot listen leaves its predecessor serving, and without one makes the node NotReady"
