#!/usr/bin/env bash
# Each outcome that `doctor --what-if` can predict is held against what happens when the machine loses power.
# long: 150
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work, and jq has its own variables
here=$(dirname "${BASH_SOURCE[0]}")
source "$here/../support/lib.bash"
source "$here/../support/chaos.bash"
source "$here/../storage/volumes.bash"
command -v restic > /dev/null || skip 'restic is not installed'
own_lab --servers 3 --server-config 'node-failure-profile: fast'

main='name: main, image: "busybox:1.36", command: [sleep, 1d]'
port='ports: [{containerPort: 9000, hostPort: 9000}]'
workload() { # KIND NAME [POD-FIELDS [CONTAINER-FIELDS]]
  echo "---
{apiVersion: apps/v1, kind: $1, metadata: {name: $2}, spec: {selector: {matchLabels: {app: $2}}, template: {metadata: {labels: {app: $2}},
  spec: {terminationGracePeriodSeconds: 1, containers: [{$main, ${4:-}}], ${3:-}}}}}"
}
set_password() { kubectl -n kube-system patch secret "$1" --patch "{\"stringData\": {\"password\": \"$2\"}}" > /dev/null; }
predicted() { # OUTCOME NAME [CONDITION ON WHAT WAS OBSERVED]
  holds "[.faults[0].prediction.impacts[] | select(.about.name == \"$2\" and .outcome == \"$1\") | .observed | ${3:-true}] == [true]"
  echo "$1" >> "$work/outcomes"
}

kubectl cordon node-1 > /dev/null
kubectl create priorityclass high --value 1000 > /dev/null
owner=$(kubectl create configmap operator --output 'jsonpath={.metadata.uid}')
provisioner=$(kubectl get storageclass local-path --output 'jsonpath={.provisioner}')
{
  workload Deployment single
  workload Deployment double
  workload Deployment picky 'nodeSelector: {kubernetes.io/hostname: node-2}'
  workload Deployment important 'priorityClassName: high' "$port"
  workload StatefulSet queue
  echo "---
{apiVersion: v1, kind: Pod, metadata: {name: operated, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: operator, uid: $owner, controller: true}]},
  spec: {terminationGracePeriodSeconds: 1, containers: [{$main}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: humble}, spec: {nodeName: node-1, terminationGracePeriodSeconds: 1, containers: [{$main, $port}]}}"
  for name in saved doubtful; do
    mkdir "$work/$name"
    echo "---
{apiVersion: v1, kind: Secret, metadata: {name: $name, namespace: kube-system}, stringData: {password: word}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: $provisioner, volumeBindingMode: WaitForFirstConsumer, metadata: {name: $name,
  annotations: {caravel.io/backup-repository: $work/$name, caravel.io/backup-secret: $name, caravel.io/backup-interval: '0'}}}"
    claim $name $name 16Mi
    user $name
  done
  claim unsaved saved 16Mi
  user unsaved
} | create
kubectl wait deployments,statefulsets --all --for='jsonpath={.status.readyReplicas}=1' --timeout=90s > /dev/null
ready operated humble saved doubtful unsaved
kubectl uncordon node-1 > /dev/null
kubectl cordon node-2 > /dev/null
kubectl scale deployment double --replicas 2 > /dev/null
kubectl rollout status deployment/double --timeout=90s > /dev/null
kubectl uncordon node-2 > /dev/null
declare -A backups
for name in saved doubtful; do
  kubectl exec $name -- sh -c "echo $name > /data/file"
  backups[$name]=$("$CARAVEL" volume backup $name | grep -oP 'saved backup \K\w+')
done
set_password doubtful other
eventually 30 shows OldBackup "$CARAVEL" doctor --what-if node-2

chaos 0 --host node-2 --duration 30s -- true
predicted Survives double '.readyElsewhere == 1 and .replacedAfterSeconds > 0'
predicted Interrupted single '.readyElsewhere == 0 and .replacedAfterSeconds > 0'
predicted Preempts important '.replacedAfterSeconds > 0'
shows 'pod default/humble on node-1 is deleted' timeline
predicted Unschedulable picky '.unschedulable and .replacedAfterSeconds == null'
predicted Stranded queue '(.unschedulable | not) and .replacedAfterSeconds == null'
predicted Unknown operated
# The cluster evicts the pod, and leaves the rest to its controller.
gives '' kubectl get pod operated --ignore-not-found
predicted OnlyCopy unsaved
predicted OldBackup doubtful
predicted BackedUp saved
ok "workloads fare as predicted"

lab power-off node-2
kubectl delete node node-2 > /dev/null
kubectl delete pod saved doubtful unsaved --force --ignore-not-found &> /dev/null
restore() { "$CARAVEL" volume restore "$1" --to node-1 ${backups[$1]:+--backup "${backups[$1]}"}; }
shows 'unable to open config file' restore unsaved
shows password restore doubtful
set_password doubtful word
for name in saved doubtful; do
  restore $name
  user $name | create
  ready $name
  gives $name kubectl exec $name -- cat /data/file
done
ok "a backed up volume is restored, an unverified one only after a repair, and an only copy not at all"

write=(--max-gap 15s --max-failed 100 --duration 20s --timeout 5s -- sh -c 'kubectl annotate --overwrite namespace default "written=$$"')
leader=$(lab status --output json | jq --raw-output '.hosts[] | select(.leader).name')
chaos 0 --host "$leader" --max-recovery 20s "${write[@]}"
predicted QuorumHolds "$leader"
shows 'is the leader' timeline
lab power-off server-3
eventually 60 shows QuorumLost "$CARAVEL" doctor --what-if server-1
chaos 1 --host server-1 "${write[@]}"
predicted QuorumLost server-1
holds '.faults[0] | .apiUnavailableSeconds > 0 and .recoverySeconds > .repairedAfterSeconds'
ok "writes go on while the quorum holds, and stop when it is lost"

all=$(sed -n '/^pub enum Outcome/,/^}/s/^    \([A-Za-z]*\),$/\1/p' "$here/../../../control/health/src/failure/report.rs" | sort)
gives "$all" sort "$work/outcomes"
ok "no outcome is left out"
