#!/usr/bin/env bash
# A missed probe is no proof of death: firewalls that start later, blocked probes, last endpoints, and what returns after a verdict.
# long: 150
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
flows=$(realpath "$(dirname "${BASH_SOURCE[0]}")")/flows.py
own_lab --nodes 2
node=$(host_ip node-1)

# The flows run in the pods' network namespaces, until this script ends.
declare -A pid=()
trap 'status=$?; kill $(jobs -p) 2> /dev/null || true; leave_own_lab $status' EXIT
for name in near-1 far-2 alone-2; do
  mark="sleep 9$$${#pid[*]}"
  kubectl run $name --image=busybox:1.36 --labels="name=$name,app=$([[ $name == alone-2 ]] || echo web)" \
    --overrides="{\"spec\": {\"nodeName\": \"node-${name#*-}\"}}" -- sh -c "httpd -p 8080 -h /etc; exec $mark"
  eventually 90 pgrep -xf "$mark"
  pid[$name]=$(pgrep -xf "$mark")
  nsenter --net --target "${pid[$name]}" python3 "$flows" serve $name &> "$work/server-$name" &
done
talk() { nsenter --net --target "${pid[near-1]}" python3 "$flows" "$2" "$(field "service/$3" '{.spec.clusterIP}')" "$4" &> "$work/$1" & } # NAME tcp|udp SERVICE PAUSE
last() { tail -n 1 "$work/$1"; }
select_pods() { kubectl set selector service "$1" "$2"; }
for name in web sticky sole; do
  kubectl create -f - << END
{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "$name"}, "spec": {"type": "NodePort", "selector": {"name": "far-2"},
  "ports": [{"name": "http", "port": 8080}, {"name": "tcp", "port": 7000}, {"name": "udp", "port": 7000, "protocol": "UDP"}]}}
END
done
select_pods sole name=alone-2
kubectl patch service sticky -p '{"spec": {"sessionAffinity": "ClientIP"}}'
kubectl create ingress site --rule='/*=sticky:8080' --annotation nginx.ingress.kubernetes.io/affinity=cookie
read -r web sticky sole <<< "$(kubectl get service web sticky sole -o 'jsonpath={.items[*].spec.ports[0].nodePort}')"
answering() { for _ in {1..16}; do fetch "$node" "$1" /hostname || echo failed; done | sort -u | xargs; } # PORT
with_cookie() { curl -sSf -m 2 --noproxy '*' -b "$work/cookies" -c "$work/cookies" "http://$node/hostname"; }
verdicts() { cat "$LAB"/logs/node-[12].log | grep -c 'a node is unreachable' || true; }
both() { on node-1 "$1" && on node-2 "$1"; }

# These clients get the far pod, because it is the only endpoint so far.
eventually 60 gives alone-2 fetch "$node" "$sole" /hostname
eventually 60 gives far-2 fetch "$node" "$sticky" /hostname
eventually 60 gives far-2 with_cookie
talk datagrams udp web 0.2
talk idle tcp web 900
talk idle-sole tcp sole 900
for name in datagrams idle idle-sole; do eventually 30 shows -2 last $name; done
select_pods sticky app=web
select_pods web app=web
eventually 60 gives 'far-2 near-1' answering "$web"

lab cut node-1 node-2
eventually 30 gives near-1 last datagrams
eventually 30 gives near-1 with_cookie
is "$(answering "$sticky")" near-1
eventually 60 gives 'Connection reset by peer' last idle
eventually 30 gives reset last server-far-2
lab heal
eventually 30 gives 'far-2 near-1' answering "$web"
eventually 30 gives far-2 last datagrams
eventually 30 gives far-2 with_cookie
is "$(answering "$sticky")" far-2
ok "UDP flows, session affinity and cookies leave an unreachable node, and return to it"
is "$(last idle-sole) $(last server-alone-2)" 'alone-2 '
lab cut node-1 node-2
select_pods sole app=web
eventually 60 gives 'Connection reset by peer' last idle-sole
lab heal
eventually 30 gives 'far-2 near-1' answering "$web"
ok "a connection to a Service's last endpoint is reset only when there is another"

# Each firewall admits the nodes' subnet and what the manual asks for, and drops the pings of the nodes' bridges.
subnet=${node%.*}.0/24
admit="-A INPUT -i lo -j ACCEPT\n-A INPUT -s $subnet -j ACCEPT"
restore() { echo "printf -- '*filter\n$1\nCOMMIT\n' | iptables-restore --noflush"; }
own="iif lo accept; ct state established,related accept; ip saddr $subnet accept"
declare -A firewalls=(
  [iptables]=$(restore "-P INPUT DROP\n-P FORWARD DROP\n$admit")
  [Docker]=$(restore '-P FORWARD DROP\n-N DOCKER-USER\n-A DOCKER-USER -j RETURN\n-I FORWARD -j DOCKER-USER')
  [ufw]=$(restore "-P INPUT DROP\n-P FORWARD DROP\n-N ufw-before-input\n-N ufw-after-logging-input\n-A INPUT -j ufw-before-input\n-A INPUT -j ufw-after-logging-input
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p icmp -j DROP\n${admit//INPUT/ufw-before-input}")
  [nftables]="nft 'table inet host { chain input { type filter hook input priority 0; policy drop; $own; ip saddr 10.42.0.0/16 ip daddr 10.43.0.10 accept; };
    chain forward { type filter hook forward priority 0; policy drop; ip saddr 10.42.0.0/16 accept; ip daddr 10.42.0.0/16 accept; }; }'"
  [firewalld]="nft 'table inet host { chain input { type filter hook input priority 10; $own; icmp type echo-request drop; ip saddr 10.42.0.0/16 accept;
    reject with icmpx admin-prohibited; }; chain forward { type filter hook forward priority 10; ct state established,related accept;
    ct status dnat accept; ip saddr 10.42.0.0/16 accept; ip daddr 10.42.0.0/16 accept; reject with icmpx admin-prohibited; }; }'"
)
for name in "${!firewalls[@]}"; do
  before=$(verdicts)
  both "${firewalls[$name]}"
  sleep 4
  is "$name $(answering "$web") $(verdicts)" "$name far-2 near-1 $before"
  lab cut node-1 node-2
  eventually 30 gives $((before + 2)) verdicts
  eventually 30 gives near-1 answering "$web"
  lab heal
  eventually 30 gives 'far-2 near-1' answering "$web"
  both "nft 'add table inet host; delete table inet host'; iptables -P INPUT ACCEPT; iptables -P FORWARD ACCEPT; iptables -F"
done
ok "a firewall that starts later causes no verdict, and hides no death"

select_pods sole name=far-2
eventually 30 gives far-2 answering "$sole"
talk busy tcp sole 0.1
talk idle tcp sole 900
eventually 30 gives far-2 last idle
select_pods sole app=web
both "nft 'table ip no-probes { chain early { type filter hook input priority -100; icmp type echo-request drop; tcp dport 9 drop; }; }'"
eventually 60 shows 'misses its probes, but its pods respond' cat "$LAB/logs/node-1.log"
eventually 30 gives 'far-2 near-1' answering "$web"
watch_shows 120 'would leave them only at NotReady (node-2)' kubectl get events --field-selector reason=PeerProbesFailing
shows 'would leave them only at NotReady' "$CARAVEL" doctor
is "$(sort -u "$work/busy" "$work/idle") $(answering "$web")" 'far-2 far-2 near-1'
ok "traffic ends a verdict, nothing is reset, and the blocked probes are reported"
