#!/usr/bin/env bash
# `caravel doctor` predicts what a node's failure costs. The node then fails, the prediction holds, and the suggested command helps.
# seconds: 5
# long: 20
# tags: own-lab
# shellcheck disable=SC2154 # the support files set $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --server-config 'node-failure-profile: fast'

workload() { # KIND NAME [POD FIELDS]
  echo "---
{apiVersion: apps/v1, kind: $1, metadata: {name: $2}, spec: {selector: {matchLabels: {app: $2}}, template: {metadata: {labels: {app: $2}},
  spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: 'busybox:1.36', command: [sleep, 1d]}], ${3:-}}}}}"
}
kubectl cordon node-1 > /dev/null
kubectl create -f - > /dev/null << END
$(workload Deployment web)
$(workload Deployment picky 'nodeSelector: {kubernetes.io/hostname: node-2}')
$(workload StatefulSet queue)
$(workload StatefulSet db 'volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]')
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
END
kubectl wait deployments,statefulsets --all --for='jsonpath={.status.readyReplicas}=1' --timeout=90s > /dev/null
kubectl uncordon node-1 > /dev/null

eventually 30 shows 'fits on node-1' "$CARAVEL" doctor --what-if node-2
"$CARAVEL" doctor --what-if | tr -s ' ' > "$work/said"
for line in 'Interrupted Deployment default/web' 'Unschedulable Deployment default/picky' 'Stranded StatefulSet default/queue' \
  'OnlyCopy PersistentVolumeClaim default/data' 'if server-1 dies: the quorum is lost' 'if node-1 dies: nothing depends on it'; do
  shows "$line" cat "$work/said"
done
"$CARAVEL" doctor > "$work/said" || die "$(< "$work/said")"
shows 'if node-2 dies: 1 volume without a copy' cat "$work/said"
lacks default/ cat "$work/said"
ok 'doctor predicts the failure of each machine, and a prediction is no finding'

kubectl create clusterrole nodes --verb list --resource nodes > /dev/null
kubectl create clusterrolebinding nodes --clusterrole nodes --user viewer > /dev/null
eventually 30 shows 'pods is forbidden' api '/api/v1/nodes?report=failure' --header 'Impersonate-User: viewer'
ok 'the report needs the right to list all pods'
end_of_main_path

lab kill node-2 > /dev/null
watch_shows 90 Running kubectl get pods --selector app=web --field-selector spec.nodeName=node-1
watch_shows 30 Pending kubectl get pods --selector app=picky
"$CARAVEL" doctor > "$work/said" && die "doctor found no problem"
shows 'PersistentVolumeClaim default/data on node-2' cat "$work/said"
lacks 'default/web on node-2' cat "$work/said"
read -ra remedy < <(grep -A1 'StatefulSet default/queue on node-2' "$work/said" | cut -s -d '`' -f 2)
"${remedy[@]}" > /dev/null
watch_shows 60 Running kubectl get pods --selector app=queue --field-selector spec.nodeName=node-1
ok 'after the failure, doctor names what is stranded, and its command frees the StatefulSet'
