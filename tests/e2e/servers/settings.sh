#!/usr/bin/env bash
# Cluster-wide settings: a joining server inherits them or is refused, only an edit changes them, and nodes refresh theirs.
# seconds: 12
# long: 20 data
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 1 --api-address --server-config 'cluster-cidr: 10.52.0.0/16' \
  --server-config 'election-timeout: 1000' --server-config 'enable-admission-plugins: DenyServiceExternalIPs'
first=$LAB/hosts/server-1/etc/config.yaml second=$LAB/hosts/server-2/etc/config.yaml
address=$(sed -n 's/^api-address: //p' "$first")
at() { kubectl --server "https://$(lab status | awk -v host="$1" '$1 == host {print $3}'):6443" --request-timeout=5s "${@:2}"; } # SERVER ARGUMENT...
restart() { lab stop "$1" && lab start "$1" && eventually 60 at "$1" get --raw /readyz; }
external_ip() { # SERVER
  at "$1" create --dry-run=server --validate=false --filename - <<< '{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "external"},
    "spec": {"externalIPs": ["192.0.2.7"], "ports": [{"port": 8080}]}}'
}

eventually 30 "$CARAVEL" member remove server-2
lab stop server-2
lab exec server-2 -- mv /var/lib/caravel/server /var/lib/caravel/server.old
sed -Ei '/^(api-address|election-timeout|enable-admission-plugins):/d; s|10.52.0.0/16|10.42.0.0/16|' "$second"
lab start server-2
eventually 30 grep -q "cluster-cidr is 10.42.0.0/16 in this server's configuration, but 10.52.0.0/16" "$LAB/logs/server-2.log"
is "$("$CARAVEL" member list -o json | grep -c '"id"')" 3
sed -i /^cluster-cidr/d "$second"
restart server-2
eventually 20 shows 'denied by admission control' external_ip server-2
ok 'a server that contradicts the cluster gets no ID, and one without settings inherits them'

earlier=$(at server-2 create token default)
printf '%s\n' 'enable-admission-plugins: []' 'cluster-cidr: 10.62.0.0/16' 'service-account-issuer: https://issuer.test' >> "$second"
restart server-2
eventually 30 shows 'enable-admission-plugins is DenyServiceExternalIPs on this server, but unset' "$CARAVEL" doctor
eventually 30 shows "cluster-cidr is 10.62.0.0/16 in this server's configuration" "$CARAVEL" doctor
sed -i 's|10.52.0.0/16|10.52.0.0/15|' "$first"
restart server-1
eventually 20 external_ip server-1
eventually 60 shows 10.52.0.0/15 lab exec node-1 -- nft list ruleset
ok 'an outdated file does not undo an edit, and a wider range reaches the node'

review() { # SERVER TOKEN
  at "$1" create --raw /apis/authentication.k8s.io/v1/tokenreviews --filename - <<< '{"spec": {"token": "'"$2"'"}}'
}
shows '"issuer":"https://issuer.test"' at server-1 get --raw /.well-known/openid-configuration
shows '"authenticated":true' review server-1 "$earlier"
shows '"audiences":["https://issuer.test"]' review server-3 "$(at server-1 create token default)"
ok 'the issuer is inherited, earlier tokens stay valid, and a server that has not restarted accepts new ones'
end_of_main_path

lab stop server-3
lab stop server-1
lab stop server-2
lab exec server-2 -- "$CARAVEL" server --cluster-reset
lab start server-2
eventually 60 kubectl --server "https://$address:6443" --request-timeout=3s get --raw /readyz
ok 'after a reset, the server holds the API address that it inherited'
