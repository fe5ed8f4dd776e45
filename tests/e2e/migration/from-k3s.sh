#!/usr/bin/env bash
# Three servers and a node in k3s's layout move to Caravel under writes, move back, and move for good. The programs are Kubernetes' own.
# long: 430 data
# tags: own-lab wide
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/migration/machines.bash
source "$(dirname "${BASH_SOURCE[0]}")/machines.bash"
# shellcheck source=tests/e2e/migration/k3s-cluster.bash
source "$here/k3s-cluster.bash"
old_volume=$data/storage/pvc-1_default_data-db-0 new_volume=/var/lib/caravel/node/volumes/pvc-1_default_data-db-0
# shellcheck source=tests/e2e/migration/k3s-workloads.bash
source "$here/k3s-workloads.bash"
client() { PYTHONPATH=$here/../../chaos:$here/../../soak python3 -B "$here/clients.py" "$@"; }
client insert "$(address node-1)" "$work/inserting" > "$work/commits" &
is_committing() { # DIRECTORY: PostgreSQL commits, has every acknowledged row, and has never had to recover
  eventually 120 differs "$(tail -n 1 "$work/commits")" tail -n 1 "$work/commits"
  client verify "$(address node-1)" < "$work/commits"
  lacks recovery inside node-1 cat "$1/log"
  gives "$files" still_files node-1 "$1"
}
files=$(still_files node-1 $old_volume)
is_committing $old_volume
save_objects "$work/before.json"

for file in kubelet.conf.d/50-own.conf containerd/config.toml.tmpl; do write node-1 $data/agent/etc/$file < /dev/null; done
report=$(inside node-1 caravel migrate check)
for subject in $old_volume 50-own.conf config.toml.tmpl; do has "$report" "$subject"; done
report=$(inside server-1 caravel migrate check)
has "$report" 'helm upgrade --install web web --repo https://charts.example --namespace default --reuse-values'
has "$report" 'Nothing blocks the migration'
echo 'selinux: true' | write server-1 /etc/rancher/k3s/config.yaml.d/refused.yaml
shows "k3s's selinux is not supported" inside server-1 caravel migrate --yes
inside server-1 rm /etc/rancher/k3s/config.yaml.d/refused.yaml
gives '' kubectl get validatingadmissionpolicies --output name
ok 'the check lists what moves, and a blocker changes nothing'

printed() { sed -n "/run this on each $1/{n;s/^ *caravel //p;q}" "$work/server-1.log"; } # ROLE: the arguments for the other machines
abandon() { # HOST ARGUMENT...: kills the command once it waits for another server
  : > "$work/$1.log"
  # shellcheck disable=SC2016
  inside "$1" sh -c 'echo $$ > /run/migrate.pid; exec caravel "$@" --yes' - "${@:2}" &>> "$work/$1.log" &
  local command=$!
  eventually 120 grep '] Waiting for the' "$work/$1.log"
  inside "$1" xargs --arg-file /run/migrate.pid kill -KILL
  wait "$command" || true
}
abandon server-1 migrate
read -ra arguments <<< "$(printed 'other server')"
abandon server-2 "${arguments[@]}"
logged revert inside server-2 timeout 120 caravel migrate revert --yes
abandon server-2 migrate
shows 'cancelled on another server' inside server-1 timeout 60 caravel migrate --yes
# An interrupted import leaves this directory.
inside server-1 mkdir -p /var/lib/caravel/server/db.committed
for host in server-{1,2}; do logged revert inside "$host" timeout 120 caravel migrate revert --yes; done
inside server-1 test ! -e /var/lib/caravel/server/db.committed
gives '' kubectl get validatingadmissionpolicies --output name
ok 'a migration that has not begun to export is cancelled on any server, and its first server cannot resume it'

declare -A pids
start() { # HOST COMMAND...
  : > "$work/$1.log"
  inside "$1" env "OBSERVE={ cd $old_volume || cd $new_volume; } 2> /dev/null && $list_files" "${@:2}" --yes &>> "$work/$1.log" &
  pids[$1]=$!
}
await() { for host; do wait "${pids[$host]}" || die "$host: $(< "$work/$host.log")"; done; } # HOST...
start_move() { # PROGRAM: starts it on the servers, and leaves the node's arguments in $arguments
  start server-1 "$1" migrate
  eventually 120 differs '' printed node
  read -ra arguments <<< "$(printed 'other server')"
  for host in server-{2,3}; do start "$host" "$1" "${arguments[@]}"; done
  read -ra arguments <<< "$(printed node)"
}
same_files_after() { # STEP STEP: no pod ran between them
  has "$(inside node-1 cat "/run/observed/$1")" pg_control
  inside node-1 diff "/run/observed/$1" "/run/observed/$2"
}
(
  count=0
  while [[ -d $work && ! -e $work/enough ]]; do
    count=$((count + 1))
    if kubectl create configmap "write-$count" --request-timeout=5s &> /dev/null; then echo "configmap/write-$count"; fi
    pause 500
  done
) > "$work/acknowledged" &
writer=$!
eventually 60 test -s "$work/acknowledged"
start_move interrupt
await "${servers[@]}"
touch "$work/enough"
wait $writer
was_killed_in_each_step server-1 9
for host in server-{2,3}; do was_killed_in_each_step "$host" 8; done
has "$(kubectl get --raw /version)" caravel
gives '' comm -23 <(sort "$work/acknowledged") <(kubectl get configmaps --output name | sort)
ok 'the servers move although each step is killed, and no acknowledged write is lost'

shows Unauthorized kubectl --kubeconfig "$work/kubelet.yaml" get --raw /api/v1/nodes/node-1 --v 6
eventually 120 shows unreachable kubectl get node node-1 --output 'jsonpath={.spec.taints}'
lacks NoExecute kubectl get node node-1 --output 'jsonpath={.spec.taints}'
has_run node-1 $old_volume start
ok 'a node that has not moved is refused, and keeps its pods'

start node-1 interrupt "${arguments[@]}"
await node-1
was_killed_in_each_step node-1 6
same_files_after 'Stopping the old installation and its pods' 'Moving the local volumes'
has_run node-1 $new_volume 'start stop start'
is_committing $new_volume
lacks kube-proxy inside node-1 nft list tables
lacks containerd inside node-1 ps -e -o comm
lacks pods.before-caravel inside node-1 cat /proc/self/mountinfo
ok 'the node moves although each step is killed, and the database stops gracefully and keeps every file'

eventually 120 gives served curl -sS --noproxy '*' --header 'Host: www.example' "http://$(address node-1)"
kubectl wait --for=condition=Ready pods --selector app --timeout=120s > /dev/null
are_objects_kept "$work/before.json" move
gives '77 ' kubectl get node node-1 --output 'jsonpath={.status.capacity.pods} {.metadata.finalizers[*]}'
lacks coredns kubectl get configmaps --namespace kube-system --output name
has "$(helm status web)" 'REVISION: 2'
old_credentials_get 200
shows 'has moved to Caravel' inside node-1 k3s-agent-uninstall.sh
inside node-1 test ! -e /run/uninstalled
ok 'objects, credentials and settings are unchanged, the site is served, and the uninstaller refuses'

kubectl create secret generic later --from-literal a=b > /dev/null
# As after a crash, the node's ports are closed and its containers keep running.
inside node-1 systemctl stop caravel-node
start server-1 interrupt migrate revert
eventually 120 grep 'created secrets default/later' "$work/server-1.log"
eventually 30 grep 'This returns to k3s' "$work/server-1.log"
is "$(grep -E '^ +(created|changed|deleted) ' "$work/server-1.log" | grep -vE 'created \w+ (default/write|kube-system/join-token)-' | xargs)" 'created secrets default/later'
for host in server-{2,3}; do start "$host" interrupt migrate revert; done
for host in "${servers[@]}"; do
  eventually 240 grep 'waiting for node-1;' "$work/$host.log"
  lacks kube-apiserver inside "$host" ps -e -o comm
done
has_run node-1 $new_volume 'start stop start'
# A killed migration can leave k3s's containerd running.
inside node-1 $data/data/current/bin/containerd --config $data/agent/etc/containerd/config.toml --root $data/agent/containerd \
  --address /run/k3s/containerd/containerd.sock --state /run/k3s/containerd &> /dev/null &
leftover=$!
start node-1 interrupt migrate revert
await node-1 "${servers[@]}"
eventually 10 test ! -e /proc/$leftover
was_killed_in_each_step node-1 4
for host in "${servers[@]}"; do was_killed_in_each_step "$host" 5; done
same_files_after 'Stopping Caravel and its pods' 'Moving the local volumes back'
has_run node-1 $old_volume 'start stop start stop start'
is_committing $old_volume
lacks caravel kubectl get --raw /version
eventually 30 kubectl create configmap write-back
kubectl wait --for=condition=Ready pods --selector app --timeout=120s > /dev/null
are_objects_kept "$work/before.json" revert
ok 'the revert survives a kill in each step, and waits until the containers of a crashed node have stopped'

eventually 120 inside server-1 caravel migrate check
client downtime "$work/probing" "$(address server-1)" "$(address server-2)" "$(address node-1)" > "$work/downtime" &
prober=$!
start_move caravel
start node-1 caravel "${arguments[@]}"
await "${hosts[@]}"
has_run node-1 $new_volume 'start stop start stop start stop start'
rm "$work/probing"
wait $prober
ok "the cluster moves a second time. With a load average of $(cut -d ' ' -f 1 /proc/loadavg), its site was down for $(< "$work/downtime")"

inside node-1 strace -o /dev/null -e inject=unlinkat:signal=KILL:when=20 caravel migrate finish --yes &> /dev/null || true
shows 'partly deleted' inside node-1 caravel migrate revert --yes
for host in "${hosts[@]}"; do
  logged finish inside "$host" interrupt migrate finish --yes
  grep -q 'killed after' "$work/finish.log"
  inside "$host" test ! -e $data/agent -a ! -e /usr/local/bin/k3s -a ! -e /etc/caravel/migration.json
done
has_run node-1 $new_volume 'start stop start stop start stop start'
is_committing $new_volume
rm "$work/inserting"
ok "finish survives kills, and deletes only the old installation. PostgreSQL has all its $(wc -l < "$work/commits") acknowledged commits"

rotation_ends_old_credentials
kubectl get configmap write-back > /dev/null
ok 'the old kubeconfig and tokens work until the CA is rotated'
