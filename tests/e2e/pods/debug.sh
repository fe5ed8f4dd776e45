#!/usr/bin/env bash
# `kubectl debug` adds ephemeral containers to a running pod; RuntimeClasses choose a handler that the node has, or none starts.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
trap 'kubectl delete runtimeclass "$NS"-{own,foreign} --ignore-not-found; kubectl delete namespace "$NS" --wait=false' EXIT
field() { k get pod "$1" -o "jsonpath={$2}"; }

k run app --image=nginx:1.23
k wait pod/app --for=condition=Ready --timeout=60s
eventually 60 shows 'nginx: master' k debug app --image=busybox:1.36 --target=app --profile=baseline --attach -- sh -c 'sleep 2; ps'
k debug app --image=busybox:1.36 --container=once --profile=baseline -- sh -c 'ps; exit 3'
eventually 60 shows 3 field app '.status.ephemeralContainerStatuses[?(@.name=="once")].state.terminated.exitCode'
[[ $(k logs app -c once) != *nginx* ]] || die 'a container without a target sees the processes of another'
is "$(field app .status.phase) $(field app '.status.conditions[?(@.type=="Ready")].status')" 'Running True'
ok "an ephemeral container sees its target's processes, and its end is not the pod's"

debug=/api/v1/namespaces/$NS/pods/app/ephemeralcontainers
put() { k get pod app -o json | python3 -c "import json, sys; pod = json.load(sys.stdin); $1; print(json.dumps(pod))" | kubectl replace --raw "$debug" -f -; }
shows 'may not be removed' put 'pod["spec"]["ephemeralContainers"].pop()'
put 'pod["spec"]["containers"][0]["image"] = "pause:3.9"; pod["metadata"]["labels"] = {}' > /dev/null
is "$(field app '.spec.containers[0].image') $(field app .metadata.labels.run)" 'nginx:1.23 app'
kubectl label namespace "$NS" pod-security.kubernetes.io/enforce=baseline
shows 'violates PodSecurity' k debug app --image=busybox:1.36 --profile=sysadmin -- true
ok "the subresource only adds containers, and Pod Security judges them"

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
eventually 60 shows 'no runtime for "kata" is configured' k get events
is "$(field foreign .status.phase)" Pending
shows 'conflict: runtimeClass.scheduling.nodeSelector' run elsewhere own ', "nodeSelector": {"kubernetes.io/hostname": "node-1"}'
shows 'not found' run lost nowhere
shows ' kata ' kubectl get runtimeclasses
ok "a RuntimeClass places its pods, and a pod whose handler the node lacks does not start"
