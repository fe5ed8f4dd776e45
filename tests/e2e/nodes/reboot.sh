#!/usr/bin/env bash
# A node loses power, then shuts down in order. The restart policy decides what runs again, and the status tells what happened.
# seconds: 25
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
pod() { # NAME SPEC-FIELDS SCRIPT [CONTAINER-FIELDS]: each run appends to $work/NAME
  kubectl create -f - > /dev/null << END
---
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {$2, volumes: [{name: out, hostPath: {path: $work}}], containers: [
  {name: main, image: "busybox:1.36", volumeMounts: [{name: out, mountPath: /out}], ${4:+$4,}
   command: [sh, -c, 'echo >> /out/$1; echo run \$(wc -l < /out/$1); $3']}]}}
END
}
main() { kubectl get pod "$1" --output "jsonpath={.status.containerStatuses[0].$2}"; }
runs() { wc -l < "$work/$1"; }
phase() { kubectl wait "--for=jsonpath={.status.phase}=$2" "pod/$1" --timeout=90s > /dev/null; }
idle='trap "exit 0" TERM; sleep 3600 & wait'
init='initContainers: [{name: init, image: "busybox:1.36", command: [sh, -c, "echo >> /out/init"], volumeMounts: [{name: out, mountPath: /out}]}]'

pod never 'restartPolicy: Never' "$idle"
pod always "$init" "$idle"
pod unseen 'restartPolicy: OnFailure' 'until [ -e /out/go ]; do sleep 0.2; done'
kubectl wait --for=condition=Ready pods --all --timeout=90s > /dev/null
boot=$(kubectl get node node-1 --output 'jsonpath={.status.nodeInfo.bootID}')
# This container succeeds while no daemon watches.
lab kill node-1
touch "$work/go"
eventually 30 lab exec node-1 -- sh -c 'ls /var/lib/caravel/node/containers/*/exit.json | wc -l | grep -x 2'
lab reboot node-1
phase never Failed
phase unseen Succeeded
kubectl wait '--for=jsonpath={.status.containerStatuses[0].restartCount}=1' pod/always --timeout=90s > /dev/null
eventually 30 shows 'run 2' kubectl logs always -c main
is "$(runs never) $(runs unseen) $(runs always) $(runs init)" '1 1 2 2' 'runs of never, unseen, always and its init container'
is "$(main never state.terminated.reason) $(main always lastState.terminated.exitCode)" 'Unknown 255'
is "$(kubectl logs always -c main --previous) $(kubectl logs never)" 'run 1 run 1'
differs "$boot" kubectl get node node-1 --output 'jsonpath={.status.nodeInfo.bootID}'
watch_shows 30 'has been rebooted' kubectl get events --field-selector reason=Rebooted
ok "after a power cut, only what its policy restarts runs again"

hook() { echo "lifecycle: {preStop: {exec: {command: [sh, -c, 'sleep $2; echo $1 >> /out/order']}}}"; }
pod low 'restartPolicy: Never' 'trap "exit 1" TERM; sleep 3600 & wait' "$(hook low 2)"
pod critical 'priorityClassName: system-node-critical' "$idle" "$(hook critical 0)"
pod deaf 'terminationGracePeriodSeconds: 1' 'exec sleep 3600'
kubectl wait --for=condition=Ready pod/{low,critical,deaf} --timeout=90s > /dev/null
lab reboot node-1 --graceful --no-start
is "$(xargs < "$work/order")" 'low critical' 'preStop hooks'
is "$(kubectl get pod low --output 'jsonpath={.status.phase} {.status.reason} {.status.conditions[?(@.type=="DisruptionTarget")].reason}')" \
  'Failed Terminated TerminationByKubelet'
is "$(main critical state.terminated.exitCode) $(main deaf state.terminated.exitCode)" '0 137'
has "$(kubectl get node node-1 --output 'jsonpath={.status.conditions[?(@.type=="Ready")].message}')" 'node is shutting down'
uid=$(kubectl get pod low --output 'jsonpath={.metadata.uid}')
kubectl delete pod low --force 2> /dev/null
lab start node-1
eventually 30 gives '' find "$LAB/hosts/node-1" -name kept-logs -prune -o -name "*$uid*" -print
eventually 60 shows 'run 1' "$CARAVEL" logs low
kubectl wait --for=condition=Ready pod/{always,critical,deaf} --timeout=90s > /dev/null
eventually 30 gives 2 runs critical
is "$(runs low) $(runs critical) $(main critical lastState.terminated.exitCode)" '1 2 0'
ok "a shutdown stops pods by priority, with their hooks; those without a controller return"

pod late 'restartPolicy: Never' "$idle"
kubectl wait --for=condition=Ready pod/late --timeout=90s > /dev/null
lab stop server-1
lab reboot node-1 --graceful
lab start server-1
watch_shows 90 'Failed Terminated TerminationByKubelet' kubectl get pod late \
  --output 'jsonpath={.status.phase} {.status.reason} {.status.conditions[?(@.type=="DisruptionTarget")].reason}'
is "$(main late state.terminated.exitCode) $(main late state.terminated.reason)" '0 Interrupted'
ok "a shutdown without a server is reported after the boot, and completes no work"
