#!/usr/bin/env bash
# Other software changes a node's machine. The node repairs what it can, and is NotReady with a reason for the rest.
# seconds: 20
# long: 55
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 2
for n in 1 2; do
  kubectl run "on-$n" --image=busybox:1.36 --port=8080 --expose --overrides="{\"spec\": {\"nodeName\": \"node-$n\", \"terminationGracePeriodSeconds\": 1}}" \
    -- httpd -f -p 8080 -h /etc > /dev/null
done
on() { lab exec "$1" -- sh -c "$2"; }
reaches() { kubectl exec on-1 -- timeout 2 wget -q -O- http://on-2:8080/hostname && kubectl exec on-2 -- timeout 2 wget -q -O- http://on-1:8080/hostname; }
restarts() { kubectl get pods --output 'jsonpath={..restartCount}'; }
address() { kubectl get node "$1" --output 'jsonpath={.status.addresses[?(@.type=="InternalIP")].address}'; }
move() { on "$1" "ip address del $2/24 dev eth0; ip address add $3/24 dev eth0; ip route replace default via ${2%.*}.1"; }
eventually 90 reaches

while read -r damage; do
  on node-1 "$damage" < /dev/null
  eventually 25 reaches < /dev/null
done << 'END'
route=$(ip route show default); ip link set eth0 down; ip link set eth0 up; ip route add $route
nft flush ruleset
nft flush table ip caravel
ip link delete caravel0
ip route flush dev caravel0
ip link delete "$(ip -o link show master caravel0 | grep -v probe | sed 's/^[0-9]*: //; s/@.*//')"
echo 0 > /proc/sys/net/ipv4/ip_forward
ip address del 10.43.0.10/32 dev lo
END
is "$(restarts)" '0 0'
ok "routes, rules, links and sysctls are restored"

echo 'nameserver 127.0.0.77' > "$LAB/hosts/node-1/resolv.conf"
eventually 20 grep 'forwarding external names.*127.0.0.77' "$LAB/logs/node-1.log"
cp "$IMAGES/pause.tar" "$LAB/hosts/node-1/lib/node/images/"
eventually 25 shows pause:3.9 lab exec node-1 -- "$CARAVEL" image list
ok "a new resolver and a new image archive need no restart"
end_of_main_path

old=$(address node-2) new=${old%.*}.202
move node-2 "$old" "$new"
watch_shows 60 "node IP $old is not on any network interface" node_condition node-2 Ready message
shows 'correct or remove node-ip' "$CARAVEL" doctor
lab stop node-2
sed -i '/^node-ip:/d' "$LAB/hosts/node-2/etc/config.yaml"
lab start node-2
eventually 60 reaches
move node-2 "$new" "$old"
watch_shows 60 "$old" address node-2
eventually 60 reaches
is "$(restarts)" '0 0'
ok "a node follows its address and gets a certificate for it; a configured address that is gone is reported"

# The lower range becomes free, and the node whose pods keep running gets it when it registers again.
read -r low high <<< "$(kubectl get nodes --sort-by=.spec.podCIDR --output 'jsonpath={.items[*].metadata.name}')"
range=$(kubectl get node "$low" --output 'jsonpath={.spec.podCIDR}')
lab stop "$low"
kubectl delete node "$low" "$high" > /dev/null
eventually 30 grep "the Node $high was deleted" "$LAB/logs/$high.log"
lab stop "$high"
gives '' kubectl get nodes --output name
lab start "$high"
watch_shows 35 "$range" kubectl get node "$high" --output 'jsonpath={.spec.podCIDR}'
lab start "$low"
watch_shows 60 "${range%0/24}" kubectl get pod "on-${high#node-}" --output 'jsonpath={.status.podIP}'
eventually 60 reaches
is "$(restarts)" '1 1'
ok "when a node gets another pod range, its pods restart with addresses of it"
