#!/usr/bin/env bash
# A node shares its machine with firewalls and other networks.
# seconds: 10
# long: 25
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 3
web_pods 1 2
service far LoadBalancer 8765 'selector: {node: "2"}'
doctor_says() { eventually 30 shows "$1" "$CARAVEL" doctor; }

# This one takes a while to count, so node-3 waits for it while node-1 is tested.
watch_gives 30 True node_condition node-3 Ready status
on node-3 "nft 'table inet own { chain in { type filter hook input priority 0; ip saddr 10.42.0.0/16 ct state new drop; }; }'"

port=$(field service/far '{.spec.ports[0].nodePort}')
on node-1 'ip address add 192.0.2.11/24 dev eth0'
for target in "127.0.0.1:$port" 127.0.0.1:8765 192.0.2.11:8765; do
  eventually 20 gives 1000000 on node-1 "curl -sS -m 5 --noproxy '*' http://$target/large | wc -c"
done
is "$(on node-1 'cat /proc/sys/net/ipv4/conf/*/route_localnet | sort -u')" 0
on node-1 'ip route delete default; ip address add 10.42.200.1/24 dev eth0'
eventually 20 on node-1 "curl -sS -m 2 --noproxy '*' http://$(field service/far '{.spec.clusterIP}'):8765/"
doctor_says 'overlaps the network 10.42.200.0/24 on eth0'
shows 'overlaps the network 10.42.200.0/24' lab exec node-1 -- "$CARAVEL" check
ok "Services answer on loopback, on a second address and without a default route; an overlap is reported"

on node-1 'iptables -P FORWARD DROP; iptables -I INPUT -j DROP; iptables -I FORWARD -j DROP
  iptables -I INPUT -i eth0 -j ACCEPT; iptables -I INPUT -i lo -j ACCEPT'
eventually 20 from_pod on-1 far 8765
ok "pods pass the last rules of iptables"
end_of_main_path

doctor_says 'keeps pods from reaching cluster DNS and the API'
is "$(node_condition node-1 Ready status)" True
on node-3 "$(node_condition node-3 Ready message | cut -d '`' -f 2)"
watch_gives 30 True node_condition node-3 Ready status
ok "a node behind another firewall is NotReady until its remedy is run"
