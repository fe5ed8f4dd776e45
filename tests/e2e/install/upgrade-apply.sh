#!/usr/bin/env bash
# `caravel upgrade apply` on three servers and two nodes under traffic: refusals, a rollback of each kind, and an interrupted run.
# seconds: 30
# long: 115 data
# tags: own-lab wide
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
# Uploading a debug build is slow, so the main path has one server and one node.
servers=(server-1) nodes=(node-1)
if is_long_run; then servers=(server-{1,2,3}) nodes=(node-{1,2}); fi
own_lab --servers ${#servers[@]} --nodes ${#nodes[@]} --server-config 'election-timeout: 2000' --server-config 'heartbeat-interval: 200' \
  --node-config 'fencing-lease: 40s'
new=$work/caravel faulty=$work/faulty hosts=("${servers[@]}" "${nodes[@]}")
strip -o "$new" "$CARAVEL" && echo 'another build' >> "$new"
cc -DPROGRAM="\"$CARAVEL\"" -o "$faulty" "$(dirname "${BASH_SOURCE[0]}")/faulty_release.c"
apply() { (cd "$work" && exec "$CARAVEL" upgrade apply "$@" < /dev/null); }
fails() { # TEXT ARGUMENTS OF APPLY
  ! apply "${@:2}" > "$work/failed" 2>&1 || die "it succeeded: $(< "$work/failed")"
  has "$(< "$work/failed")" "$1"
}
pid() { cut -d' ' -f1 "$LAB/pids/$1"; }
runs() { [[ /proc/$(pid "$1")/exe -ef $2 ]] || die "$1 runs $(readlink "/proc/$(pid "$1")/exe"), not $2"; } # HOST PROGRAM
containers() { kubectl get pods --output 'jsonpath={..containerID} {..restartCount}'; }

if is_long_run; then
  echo 'disable-remote-upgrade: true' >> "$LAB/hosts/node-2/etc/config.yaml"
  lab stop node-2
  lab start node-2
fi
# A pod on each node serves a page, and requests it by the Service's name and through its node's Ingress proxy.
kubectl apply -f - > /dev/null << 'END'
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: busybox:1.36
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 10}
        command:
        - sh
        - -c
        - |
          mkdir /www && echo served > /www/index.html && httpd -h /www
          until wget -qO- web > /dev/null 2>&1 && wget -qO- $NODE > /dev/null 2>&1; do sleep 1; done
          while true; do for host in web $NODE; do timeout 20 wget -qO- $host || echo failed $host $(date +%T); done; sleep 0.2; done
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
END
kubectl rollout status daemonset web --timeout=120s > /dev/null
pods=$(kubectl get pods --output name)
for pod in ${pods:?}; do eventually 60 shows served kubectl logs "$pod"; done
before=$(containers) pids=$(cat "$LAB"/pids/{server,node}-*)

if is_long_run; then
  printf '!<arch>\n' > "$work/caravel.deb"
  fails 'it is a package' "$work/caravel.deb"
  fails 'which --sha256 does not name' "$faulty" --sha256 "$(printf %064d 0)"
  fails 'no server or node is named "node-3"' "$faulty" --skip node-3
  kubectl create clusterrole operator --verb='*' --resource=nodes,nodes/proxy > /dev/null
  kubectl create clusterrole paths --verb=get,post --non-resource-url='*' > /dev/null
  for role in operator paths; do kubectl create clusterrolebinding $role --clusterrole $role --user olga > /dev/null; done
  # A follower may not have the bindings yet.
  eventually 30 shows 'cannot * resource "*"' kubectl --as olga get --raw /caravel/upgrade/nodes/node-1/status
  eventually 30 shows 'only `caravel upgrade apply` may use this path' kubectl --as olga get --raw /api/v1/nodes/node-1/proxy/upgrade/node-1/status
  echo 'from-the-future: true' >> "$LAB/hosts/node-1/etc/config.yaml"
  fails 'unknown key "from-the-future"' "$faulty"
  has "$(< "$work/failed")" 'no machine was restarted: node node-1'
  sed -i '$d' "$LAB/hosts/node-1/etc/config.yaml"
  ok "a wrong file, a user who is not an administrator and a configuration that would not start are refused"

  fails 'the new binary exited (exit status: 3). It runs its old binary again' "$faulty"
  has "$(< "$work/failed")" 'Stopped after 0 of 4 machines'
  fails 'node node-1: the new binary was not confirmed within 10 s' "$faulty" --timeout 10s --skip server-1,server-2,server-3
  for host in "${hosts[@]}"; do runs "$host" "$CARAVEL"; done
  shows 'an upgrade was rolled back' "$CARAVEL" doctor
  ok "a server that exits and a node that hangs go back to their old program, and stop the upgrade"

  (cd "$work" && exec "$CARAVEL" upgrade apply "$new" --snapshot "$work/before.snapshot" < /dev/null > "$work/first" 2>&1) &
  interrupted=$!
  on_trial() { pgrep --parent "$(for host in server-{1,2,3}; do pid "$host"; done | paste -sd,)" --full 'server$'; }
  # No deadline here: uploading a debug build to four machines is CPU-bound, and the command has its own timeouts.
  until grep -qs '^\[1/4\] server .* is upgraded' "$work/first"; do
    kill -0 $interrupted || die "$(< "$work/first")"
    pause 500
  done
  eventually 120 on_trial
  kill $interrupted
  eventually 60 apply "$new" --dry-run
  apply "$new" --sha256 "$(sha256sum < "$new" | cut -d' ' -f1)" --snapshot "$work/before.snapshot" | tee "$work/second"
  has "$(< "$work/second")" 'before.snapshot exists, and is kept'
  has "$(< "$work/second")" 'up to date'
  has "$(< "$work/second")" 'skip: disable-remote-upgrade is set'
  has "$(< "$work/second")" '] node node-1 is upgraded'
  runs node-2 "$CARAVEL"
  has "$(lab exec server-1 -- "$CARAVEL" snapshot verify "$work/before.snapshot")" whole
  is "$(cat "$LAB"/pids/{server,node}-*)" "$pids" 'the daemons keep their process IDs'
  ok "an interrupted upgrade is resumed, and skips the machine that opted out"

  sed -i '$d' "$LAB/hosts/node-2/etc/config.yaml"
  lab stop node-2
  fails 'leave those machines out with --skip node-2' "$new"
  lab start node-2
fi
eventually 60 apply "$new" --dry-run
kubectl annotate pods --all caravel.io/fencing=lease > /dev/null
fenced_node=${nodes[-1]}
coverage() { kubectl get lease "$fenced_node" --namespace kube-node-lease --output 'jsonpath={.metadata.annotations}'; }
fenced=$(kubectl get pods --field-selector "spec.nodeName=$fenced_node" --output 'jsonpath={.items[0].metadata.uid}')
eventually 60 shows "$fenced" coverage
apply "$new" > "$work/last" 2>&1 &
applying=$!
watch_shows 300 fencing-suspended=true kubectl get pods --show-labels
wait $applying || die "$(< "$work/last")"
has "$(< "$work/last")" 'Saved and proved the snapshot'
has "$(< "$work/last")" 'All machines run this build'
eventually 60 shows "$fenced" coverage
lacks fencing-suspended kubectl get pods --show-labels
for host in "${hosts[@]}"; do
  runs "$host" "$LAB/hosts/$host/bin/caravel"
  cmp "$new" "$LAB/hosts/$host/bin/caravel"
  is "$(ls -A "$LAB/hosts/$host/bin")" caravel
done
for server in "${servers[@]}"; do shows 'has passed its trial as the leader' cat "$LAB/logs/$server.log"; done
only_new_services() { # NODE: DNS, the Ingress proxy and the API load balancer are replaced, and the old ones reaped
  local service
  for service in dns ingress balancer; do
    [[ /proc/$(lab exec "$1" -- cut -d' ' -f1 /run/caravel/$service.pid)/exe -ef $LAB/hosts/$1/bin/caravel ]] || return
  done
  ! pgrep --parent "$(pid "$1")" --runstates Z # not vacuous: the last command of a function
}
for node in "${nodes[@]}"; do eventually 60 only_new_services "$node"; done
is "$(containers)" "$before" containers
kubectl logs --selector app=web --tail=-1 > "$work/requests"
! grep -v '^served$' "$work/requests" || die 'requests failed'
kubectl run after --image=busybox:1.36 --restart=Never -- wget -qO- web > /dev/null
eventually 60 gives served kubectl logs after
ok "all ${#hosts[@]} machines are upgraded; no container restarted, and all $(wc -l < "$work/requests") requests were served"
