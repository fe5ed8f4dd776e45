#!/usr/bin/env bash
# A RuntimeClass places its pods and chooses their handler.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
trap 'kubectl delete runtimeclass "$NS"-{own,foreign} --ignore-not-found; kubectl delete namespace "$NS" --wait=false' EXIT
field() { k get pod "$1" -o "jsonpath={$2}"; }

kubectl apply -f - << END
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: $NS-own}
handler: runc
scheduling: {nodeSelector: {kubernetes.io/hostname: node-2}, tolerations: [{key: sandboxes, operator: Exists}]}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: $NS-foreign}
handler: kata
END
run() { k run "$1" --image=pause:3.9 --overrides="{\"spec\": {\"runtimeClassName\": \"$NS-$2\"${3:-}}}"; }
run own own
run foreign foreign
k wait pod/own --for=condition=Ready --timeout=60s
is "$(field own .spec.nodeName)" node-2
has "$(field own '..tolerations[*].key')" sandboxes
watch_shows 60 'no runtime for "kata" is configured' k get events
is "$(field foreign .status.phase)" Pending
shows 'conflict: runtimeClass.scheduling.nodeSelector' run elsewhere own ', "nodeSelector": {"kubernetes.io/hostname": "node-1"}'
shows 'not found' run lost nowhere
shows ' kata ' kubectl get runtimeclasses
ok "a RuntimeClass places its pods, and a pod whose handler the node lacks does not start"
