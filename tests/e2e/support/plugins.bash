# shellcheck shell=bash
# shellcheck disable=SC2154 # own_lab sets $work
# What the tests of CSI and of device plugins share.
source "$(dirname "${BASH_SOURCE[0]}")/network.bash"
PLUGINS="/var/lib/caravel-tests/grpc/bin/python $(realpath "$(dirname "${BASH_SOURCE[0]}")")/node_plugins.py"

# It ends with the lab, whose host runs it.
start_plugin() { on "$2" "setsid $PLUGINS $1 $work $2 >> $LAB/logs/plugin.log 2>&1 & echo \$! > $work/pid.$2"; } # KIND NODE
kill_plugin() { kill -9 "$(< "$work/pid.$1")"; }
calls() { grep -c -- "$1" "$work/calls" || true; }
pod() { # NAME SPEC-FIELDS CONTAINER-FIELDS
  kubectl create -f - > /dev/null <<< "metadata: {name: $1}
apiVersion: v1
kind: Pod
spec: {terminationGracePeriodSeconds: 1, $2, containers: [{name: main, image: 'busybox:1.36', command: [sleep, '3600'], $3}]}"
}
ready() { kubectl wait --for=condition=Ready --timeout=90s "${@/#/pod/}" > /dev/null; }
inside() { kubectl exec "$1" --container main -- sh -c "$2"; }
