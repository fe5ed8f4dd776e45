# shellcheck shell=bash
# Manifests of claims and their pods, for a lab of the script's own.
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"

create() { kubectl create --validate=false -f - > /dev/null; }
on() { lab exec "$1" -- sh -c "$2"; }
ready() { kubectl wait --for=condition=Ready --timeout=60s "${@/#/pod/}" > /dev/null; }
node_of() { kubectl get pod "$1" -o jsonpath='{.spec.nodeName}'; }
claim() { echo "---
{kind: PersistentVolumeClaim, apiVersion: v1, metadata: {name: $1},
 spec: {storageClassName: '$2', accessModes: [ReadWriteOnce], resources: {requests: {storage: $3}}, ${4:-}}}"; }
pod() { # NAME VOLUME-SOURCE [SPEC-FIELDS [CONTAINER-FIELDS]]
  local mount='volumeMounts: [{name: v, mountPath: /data}]'
  echo "---
{kind: Pod, apiVersion: v1, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0, volumes: [{name: v, $2}],
 containers: [{name: main, image: 'busybox:1.36', command: [sleep, '600'], ${4:-$mount}}], ${3:-}}}"
}
user() { pod "$1" "persistentVolumeClaim: {claimName: $1}" "${@:2}"; }
