#!/usr/bin/env bash
# `caravel logs` finds the logs of deleted pods and crashed containers, within the caller's rights and the nodes' limits.
# seconds: 10
# long: 60
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
dir=$(mktemp -d)
echo '{"apiVersion": "audit.k8s.io/v1", "kind": "Policy",
  "rules": [{"level": "Metadata", "resources": [{"resources": ["pods/log"]}]}]}' > "$dir/policy.json"
own_lab --nodes 2 --node-config 'log-retention-size: 1Mi' \
  --server-config "audit-log-path: $dir/audit.log" --server-config "audit-policy-file: $dir/policy.json"
trap 'leave_own_lab $?; rm -rf "$dir"' EXIT
logs() { "$CARAVEL" logs --namespace "$NS" "$@"; }
texts() { logs "$@" | cut -d' ' -f3- | paste -sd,; }
finds() { eventually 120 gives "$1" texts "${@:2}"; } # TEXTS OPTIONS...: on a starved node, a search can run out of time
is_empty() { local found; found=$(logs --output json "$@") && [[ $found == *'"lines":[]'* ]]; } # OPTIONS...
is_sorted() { logs | cut -d' ' -f1 | sort --check; }
status() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }
on_node() { lab exec node-1 -- sh -c "$1"; }
namespace() {
  NS=$1
  kubectl create namespace "$NS" > /dev/null
  eventually 60 k get serviceaccount default
}
says() { # POD TEXT: on node-1, once the text is in its log
  pod "$1" "command: [sh, -c, 'echo $2; exec sleep 3600']" 'nodeName: node-1'
  eventually 90 shows "$2" logs "$1"
}
has_left() { lacks "$1" on_node 'ls /var/log/pods /var/log/containers'; }

namespace flood
bits="head -c 9000000 /dev/urandom | tr \"\\000-\\177\" 0 | tr \"\\200-\\377\" 1"
pod noisy "command: [sh, -c, '$bits; echo; echo end; exec sleep 3600']" 'nodeName: node-1'
namespace shop
k create -f - > /dev/null << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}]
      containers:
        - {name: main, image: "busybox:1.36", command: [sh, -c, 'echo started; printf "\033[2Jorder 17\302\233\n"; exec sleep 3600']}
END
# shellcheck disable=SC2016 # for the container
pod crash 'volumeMounts: [{name: d, mountPath: /d}],
  command: [sh, -c, "echo >> /d/runs; n=$$(wc -l < /d/runs); echo run $n; [ $n = 3 ] && exec sleep 3600"]' \
  'nodeName: node-1, volumes: [{name: d, emptyDir: {}}]'
says single farewell
k delete pod single > /dev/null
eventually 60 has_left single
finds farewell single
eventually 60 shows '"node":"node-1","pod":"single","podDeleted":true' logs pod/single --output json
ok "a deleted pod's log is found, and log shippers no longer see it"

order='\u{1b}[2Jorder 17\u{9b}'
finds "$order,$order" deployment/web --regex 'ORDER \d+' --ignore-case
k scale deployment web --replicas 0 > /dev/null
eventually 60 has_left web-
finds started,started deploy/web --grep started --since 1h
finds "started,$order" --selector app=web --node node-2
eventually 120 is_empty deployment/we
eventually 120 is_empty --until 1h
eventually 60 is_sorted
ok "a workload's scaled-away pods are searched on all nodes, by time, and escape codes stay text"

timeout 300 "$CARAVEL" logs --all-namespaces --follow --grep farewell > "$dir/followed" &
follower=$!
followed() { cut -d' ' -f2- "$dir/followed" | sed 's|/[^/]* | |' | paste -sd,; }
eventually 120 gives 'shop/single farewell' followed
pod late 'command: [printf, "\e[31mfare\e[0mwell\n"]' 'nodeName: node-2, restartPolicy: Never'
eventually 120 gives 'shop/single farewell,shop/late farewell' followed
kill "$follower"
ok "following all namespaces prints a new pod's line once, and matches and prints it without its colours"

k create serviceaccount reader > /dev/null
cp "$KUBECONFIG" "$dir/reader"
kubectl --kubeconfig "$dir/reader" config set-credentials reader --token "$(k create token reader)" > /dev/null
kubectl --kubeconfig "$dir/reader" config set-context --current --user reader > /dev/null
shows 'cannot get resource "pods/log"' logs single --kubeconfig "$dir/reader"
k create role named --verb get --resource pods/log --resource-name single --resource-name=- > /dev/null
k create rolebinding named --role named --serviceaccount shop:reader > /dev/null
finds farewell single --kubeconfig "$dir/reader"
shows 'cannot get resource "pods/log"' logs deployment/web --kubeconfig "$dir/reader"
k create rolebinding view --clusterrole view --serviceaccount shop:reader > /dev/null
finds started,started --grep started --kubeconfig "$dir/reader"
NS=flood shows 'cannot get resource "pods/log"' logs --kubeconfig "$dir/reader"
audited() { grep 'serviceaccount:shop:reader' "$dir/audit.log" | grep text=started; }
eventually 30 shows '"subresource":"log"' audited
ok "a search needs the right to pods/log, for a namespace without resourceNames, and is audited"

shows 'cannot delete resource "nodes/proxy"' logs late --delete --node node-2 --kubeconfig "$dir/reader"
shows 'the pod is still there' logs late --delete
k delete pod late > /dev/null
eventually 60 logs late --delete
is_empty late
ok "an administrator deletes one pod's kept logs"
end_of_main_path

NS=flood
finds end --grep end
shows 'too complex' logs --regex '((a?){100}){100}'
eventually 60 logs --tail 1
note() { { logs > /dev/null; } 2>&1; }
eventually 120 shows 'limit of 4 MiB of results; for older lines, add --until' note
is_cut_short() { [[ $(logs --regex '1[01]{1500}[^01]' 2>&1 || echo "exit $?") == *"cut short at a node's time limit"*'exit 3' ]]; }
eventually 120 is_cut_short
ok "a search is bounded, and says so"

k delete pod noisy > /dev/null
eventually 60 has_left noisy
finds end --grep end
(($(on_node 'du -sk /var/lib/caravel/node/kept-logs' | cut -f1) <= 1100)) || die "more is kept than the limit allows"
NS=shop
finds farewell single
ok "a flood keeps its last lines, and leaves another namespace's logs alone"

finds 'run 1,run 2,run 3' crash
eventually 120 on_node '! ls /var/log/pods/shop_crash_*/main/0.log'
finds 'run 1,run 2,run 3' crash
is "$(k logs crash --previous)" 'run 2'
ok "every run of a crashing container is found"

namespace tenant
says deleted secret
says running secret
k delete pod deleted > /dev/null
eventually 60 has_left deleted
lab kill node-1
shows 'the logs on node-1 are missing' logs
is "$(status logs)" 3
k delete pod running --force 2> /dev/null > /dev/null
kubectl delete namespace tenant --timeout=120s > /dev/null
kubectl --namespace shop delete pod crash --force 2> /dev/null > /dev/null
namespace tenant
lab start node-1
first_answer() { logs --output json > "$dir/answer"; }
eventually 60 first_answer
has "$(< "$dir/answer")" '"lines":[]'
says running newcomer
finds newcomer
ok "a namespace that was created again while its node was off has none of the old logs"

NS=shop
eventually 60 has_left crash
finds farewell single
finds 'run 1,run 2,run 3' crash
ok "kept logs survive a restart, and a pod that was deleted meanwhile keeps its own"
