#!/usr/bin/env bash
# Without any server, traffic leaves a node that is cut off and its connections are reset. A node without its daemon keeps serving.
# seconds: 50
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 2 --ip-family dual
web_pods 1 2
service web NodePort 80
service far NodePort 80 'selector: {node: "2"}, ipFamilyPolicy: RequireDualStack'
kubectl run alone --image=busybox:1.36 --overrides='{"spec": {"nodeName": "node-2"}}' -- httpd -f -p 8080 -h /etc
service alone NodePort 80 'selector: {run: alone}'
kubectl create ingress site --rule='/*=web:80'
node=$(host_ip node-1)
web_port=$(field service/web '{.spec.ports[0].nodePort}')
read -r far_port four six <<< "$(field service/far '{.spec.ports[0].nodePort} {.spec.clusterIPs[*]}')"
alone_port=$(field service/alone '{.spec.ports[0].nodePort}')
pod=$(field pod/on-2 '{.status.podIP}')
answering() { for _ in {1..16}; do fetch "$node" "$1" || echo failed; done | sort -u | xargs; } # PORT
all_give() { eventually 60 gives "$1" answering "$web_port" && eventually 60 gives "$1" answering 80; }
all_give 'on-1 on-2'
eventually 60 gives alone fetch "$node" "$alone_port" /hostname

# The pod serves its client's output, since `kubectl exec` will need a server.
kubectl exec on-1 -- sh -c "nc $four 80 -e cat > /tmp/client 2>&1 < /dev/null &"
# These clients send nothing, so only a reset ends their wait.
# shellcheck disable=SC2016 # for the client's shell
client=(timeout 90 bash -c 'exec 3<> "/dev/tcp/$0/$1" && echo connected && LC_ALL=C cat <&3')
"${client[@]}" "$node" "$far_port" &> "$work/client-outside" &
lab exec node-1 -- "${client[@]}" "$four" 80 &> "$work/client-ipv4" &
lab exec node-1 -- "${client[@]}" "$six" 80 &> "$work/client-ipv6" &
lab exec node-1 -- "${client[@]}" "$pod" 8080 &> "$work/client-direct" &
all_clients() { for name in outside ipv4 ipv6 direct; do eventually 60 shows "$1" cat "$work/client-$name"; done; }
all_clients connected
# Connections are reset only if their Service has another endpoint.
kubectl set selector service far app=web
eventually 30 gives 'on-1 on-2' answering "$far_port"
eventually 30 gives on-1 lab exec node-1 -- curl -sSg -m 2 --noproxy '*' "http://[$six]/"
lab kill server-1
lab kill node-2
sleep 3
all_give 'on-1 on-2'
lacks 'a node is unreachable' cat "$LAB/logs/node-1.log"
ok "a node without its daemon and the servers keeps serving"

lab cut node-1 node-2
all_give on-1
all_clients 'Connection reset by peer'
eventually 30 shows 'Connection reset by peer' fetch "$node" "$web_port" /client
ok "a Service and an Ingress avoid a node that is cut off, and idle connections to its pod are reset"

# The chain `early` keeps the node from answering TCP probes. The chain `input` is a host firewall that drops both kinds.
on node-2 "nft 'table ip no-probes { chain early { type filter hook input priority -100; tcp dport 9 drop; };
  chain input { type filter hook input priority 0; icmp type echo-request drop; tcp dport 9 drop; }; }'"
lab heal
is "$(answering "$web_port") $(answering 80)" 'on-1 on-1'
# This comes second, because a new connection ends the verdict.
eventually 30 gives alone fetch "$node" "$alone_port" /hostname
on node-2 'nft flush chain ip no-probes early'
all_give 'on-1 on-2'
ok "a Service keeps its last endpoint, and traffic returns when the node answers, although its firewall drops pings"
