#!/usr/bin/env bash
# A rolled-back server catches up. It then survives alone and is reset, and the node refuses the old servers when they return.
# seconds: 50
# tags: own-lab sensitive
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 1 --server-config 'election-timeout: 1000' --server-config 'heartbeat-interval: 200'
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
has "$(reset)" 'now a cluster of one'
has "$(reset)" 'already the only member'
lab start server-3
eventually 60 gives last marked
eventually 60 survivor run after --image=busybox:1.36 --command -- sleep 3600
survivor wait --for=condition=Ready pod/after --timeout=120s
ok "the reset kept the last write, and the node starts pods"

pinned=/var/lib/caravel/node/tls/cluster.json
eventually 60 on node-1 grep '"generation":[1-9]' $pinned
lab start server-1
lab start server-2
eventually 60 mark old stale
eventually 60 shows 'from before a restore or reset' on server-3 env KUBECONFIG=/etc/caravel/kubeconfig.yaml "$CARAVEL" doctor
lab kill server-3
lab reboot node-1 --no-start
: > "$LAB/logs/node-1.log"
lab start node-1
eventually 60 grep -a 'this node refuses them' "$LAB/logs/node-1.log"
balancer() { on node-1 curl -fsSk --max-time 10 --noproxy '*' https://127.0.0.1:6444/readyz; }
if balancer 2> /dev/null; then die 'the node reaches the old cluster'; fi
ok "doctor names the old servers, and the node refuses them even after a reboot"

on node-1 rm $pinned
eventually 60 balancer
eventually 60 on node-1 grep '"generation":0' $pinned
ok "without its file, the node accepts the older generation"
