#!/usr/bin/env bash
# Machines join with secrets that were chosen before the first server started, also if they start before it.
# seconds: 25
# long: 45
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 1 --nodes 1 --server-config 'token: for-all' --server-config 'agent-token: for-nodes'
host=$LAB/hosts/node-1
address=$(sed -n 's/^node-ip: //p' "$host/etc/config.yaml")
run_server() { # NAME SECRET PORT SECONDS: a server on the node's machine, configured as for k3s
  cat > "$host/etc/$1.yaml" << END
server: ${CARAVEL_SERVERS%%,*}
token: $2
name: $1
advertise-address: $address
https-listen-port: $3
peer-port: $(($3 + 1))
etc-dir: /etc/caravel/$1
server-data-dir: /var/lib/caravel/$1
END
  lab exec node-1 -- timeout "$4" "$CARAVEL" --config "/etc/caravel/$1.yaml" server
}

# As beside keepalived. The server must not take the other one's address for its own, and create a cluster.
nonlocal_bind() { lab exec node-1 -- sh -c "echo $1 > /proc/sys/net/ipv4/ip_nonlocal_bind"; }
nonlocal_bind 1
shows 'not made for servers' run_server refused for-nodes 7443 60
nonlocal_bind 0
lacks refused "$CARAVEL" member list
ok "the secret for nodes admits no server"

lab stop node-1
kubectl delete node node-1 > /dev/null
lab stop server-1
rm -r "$host/lib/node/tls"
echo for-nodes > "$host/etc/join-token"
: > "$LAB/logs/node-1.log"
lab start node-1
run_server second for-all 8443 300 > "$LAB/logs/second.log" 2>&1 &
for log in node-1 second; do eventually 30 grep 'cannot join yet' "$LAB/logs/$log.log"; done
lab start server-1
eventually 60 gives True node_condition node-1 Ready status
eventually 60 grep 'the server is up' "$LAB/logs/second.log"
shows second "$CARAVEL" member list
ok "a node and a server that started first have joined"

end_of_main_path

shows 'the secret is wrong' run_server refused mistyped 7443 60
ok "a wrong secret is refused"

"$CARAVEL" certificate revoke node-1
shows 'accepts no chosen secret' run_server refused for-all 7443 60
ok "a revocation covers the chosen secrets"
