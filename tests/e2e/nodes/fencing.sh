#!/usr/bin/env bash
# The enforcers stop a fenced pod without the daemon and without each other, before it starts elsewhere. A named pipe is the watchdog.
# seconds: 35
# long: 70 data
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 2 --node-config 'fencing-watchdog: /run/stand-in'
NS=default
enforcer() { lab exec "$1" -- grep -oP '"pid":\K\d+' "/run/caravel/fencing/$2.status"; } # NODE first|second
has_exited() { [[ ! -e /proc/$1/exe ]]; }
writers() { uniq "$work/data/log" | xargs; }
# Prints the bytes that node-1's watchdog got since the last call.
fed() { local bytes; read -r -t 0.7 -u "$pipe" bytes || true; echo "$bytes"; }

k cordon node-2
k create -f - << END
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}, annotations: {caravel.io/fencing: lease}}
    spec:
      volumes: [{name: data, hostPath: {path: $work/data, type: DirectoryOrCreate}}]
      containers:
      - name: db
        image: busybox:1.36
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        command: [sh, -c, 'echo start >> /data/log; while echo \$NODE >> /data/log; do sleep 0.1; done']
        volumeMounts: [{name: data, mountPath: /data}]
END
k run plain --image=busybox:1.36 -- sleep 3600
watch_shows 60 'arm fencing-watchdog: /run/stand-in' k get pod db-0 --output 'jsonpath={.status.containerStatuses[0].state.waiting.message}'
mkfifo "$work/watchdog"
exec {pipe}<> "$work/watchdog"
lab exec node-1 -- ln -s "$work/watchdog" /run/stand-in
lab exec node-2 -- mkfifo /run/stand-in
k wait --for=condition=Ready pod/db-0 pod/plain --timeout=60s
k uncordon node-2
eventually 30 shows . fed
lab exec node-2 -- test ! -e /run/caravel/fencing
ok "a fenced pod waits for the watchdog, and only its node has enforcers"

second=$(enforcer node-1 second)
lab kill node-1
kill -KILL "$second"
lab start node-1
eventually 30 differs "$second" enforcer node-1 second
ok "a restarted daemon replaces a dead enforcer"

first=$(enforcer node-1 first)
lab pause node-1
kill -STOP "$first"
eventually 30 gives '' fed
eventually 90 shows node-2 writers
shows caravel.io/fenced k get node node-1 --output 'jsonpath={.spec.taints}'
second=$(enforcer node-1 second)
lab resume node-1
eventually 60 lacks caravel.io/fenced k get node node-1 --output 'jsonpath={.spec.taints}'
eventually 60 has_exited "$first"
eventually 60 has_exited "$second"
eventually 30 shows V fed
is "$(writers)" 'start node-1 start node-2'
gives 0 k get pod plain --output 'jsonpath={.status.containerStatuses[0].restartCount}'
ok "with the daemon and one enforcer frozen, the pod moves and never has two writers; the watchdog is disarmed afterwards"
end_of_main_path

first=$(enforcer node-2 first)
k annotate pod db-0 caravel.io/fencing-
eventually 60 has_exited "$first"
lacks fencing kubectl get lease node-2 --namespace kube-node-lease --output 'jsonpath={.metadata.annotations}'
is "$(writers)" 'start node-1 start node-2'
ok "a running pod can opt out"

k cordon node-2
lab kill node-1
k run late --image=busybox:1.36 --annotations=caravel.io/fencing=lease -- sleep 3600
watch_shows 60 Fenced events_of late
eventually 10 lacks pod/late k get pods --output name
ok "a pod that is scheduled to a dead node is fenced"
