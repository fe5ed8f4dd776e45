#!/usr/bin/env bash
# A rolled-back server catches up. It then survives alone and is reset, and the old servers return: the node refuses
# them, also for joining and renewal, and they yield the API's address.
# seconds: 10
# long: 30 data
# tags: own-lab sensitive
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 1 --api-address --server-config 'election-timeout: 1000' --server-config 'heartbeat-interval: 200'
on() { lab exec "$1" -- "${@:2}"; } # HOST COMMAND...
IFS=, read -r first _ third <<< "$CARAVEL_SERVERS"
old() { kubectl --server "$first" --request-timeout=10s "$@"; }
survivor() { kubectl --server "$third" --request-timeout=10s "$@"; }
mark() { "$1" annotate --overwrite namespace default "state=$2"; } # old|survivor VALUE
marked() { survivor get namespace default --output 'jsonpath={.metadata.annotations.state}'; }

data=$LAB/hosts/server-3/lib/server
lab stop server-3
cp -a "$data" "$work/copy"
lab start server-3
eventually 60 mark survivor forgotten
eventually 60 gives forgotten marked
lab kill server-3
rm -r "$data"
mv "$work/copy" "$data"
lab start server-3
eventually 60 gives forgotten marked
lab kill server-2
eventually 60 mark old last
lab kill server-1
ok "the rolled-back server caught up, and counts for the quorum"

reset() { on server-3 "$CARAVEL" server --cluster-reset; }
shows 'a server runs on' reset
lab kill server-3
echo 'cluster-reset: true' > "$work/config.yaml"
shows 'config.yaml:1: unknown key "cluster-reset"' on server-3 "$CARAVEL" server --config "$work/config.yaml"
shows 'unknown key "cluster-reset"' on server-3 "$CARAVEL" install server --dry-run --cluster-reset
shows kube-root-ca.crt on server-3 "$CARAVEL" datastore list configmaps --namespace default
shows 'no object matches' on server-3 "$CARAVEL" datastore list cm
shows 'this cluster has other servers' on server-3 "$CARAVEL" datastore delete configmaps --namespace default --all
has "$(reset)" 'now a cluster of one'
has "$(reset)" 'already the only member'
lab start server-3
eventually 60 gives last marked
eventually 60 survivor run after --image=busybox:1.36 --command -- sleep 3600
survivor wait --for=condition=Ready pod/after --timeout=120s
ok "the reset kept the last write, and the node starts pods"
end_of_main_path

pinned=/var/lib/caravel/node/tls/cluster.json
eventually 60 on node-1 grep '"generation":[1-9]' $pinned
lab start server-1
lab start server-2
eventually 60 mark old stale
eventually 60 shows 'from before a restore or reset' on server-3 env KUBECONFIG=/etc/caravel/kubeconfig.yaml "$CARAVEL" doctor

identity=$LAB/hosts/node-1/lib/node/tls/identity.json
lab stop node-1
rm -r "$(dirname "$identity")"
lab start node-1
eventually 60 test -f "$identity"
on node-1 grep '"generation":[1-9]' $pinned
has "$(< "$identity")" "$third"
if grep -F "$first" "$identity"; then die 'the node joined the old cluster'; fi
ok "a node that names an old server first joins the new cluster"

lab kill server-3
lab reboot node-1 --no-start
# A certificate without the node's address is due for renewal.
python3 -c 'import json, sys; it = json.load(open(sys.argv[1])); json.dump(it | {"server_cert": it["client_cert"], "server_key": it["client_key"]}, open(sys.argv[1], "w"))' "$identity"
cp "$identity" "$work/due.json"
: > "$LAB/logs/node-1.log"
lab start node-1
eventually 60 grep -a 'not renewed yet.*replaced by a restore or reset' "$LAB/logs/node-1.log"
eventually 60 grep -a 'this node refuses them' "$LAB/logs/node-1.log"
balancer() { on node-1 curl -fsSk --max-time 10 --noproxy '*' https://127.0.0.1:6444/readyz; }
if balancer 2> /dev/null; then die 'the node reaches the old cluster'; fi
cmp "$identity" "$work/due.json"
ok "doctor names the old servers, and the node refuses them even after a reboot, and does not renew there"

on node-1 rm $pinned
eventually 60 balancer
eventually 60 on node-1 grep '"generation":0' $pinned
eventually 60 grep -a "renewed the node's certificates" "$LAB/logs/node-1.log"
ok "without its file, the node accepts the older generation"

address=${first#https://} && address=${address%.*}.10
owners() { python3 "$(dirname "${BASH_SOURCE[0]}")/../support/owners.py" "$LAB/lab.json" "$address"; }
eventually 60 shows server- owners
lab start server-3
eventually 60 gives server-3 owners
ok "the new cluster takes the API's address from the old one"
