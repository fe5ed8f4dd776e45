#!/usr/bin/env bash
# Quotas with scopes, disruption budgets, old API versions and Pod Security, by kubectl.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create quota none --hard=pods=0 --scopes=BestEffort
eventually 30 shows 'pods: 0/0' k get quota none
k create deployment web --image=pause:3.9 --replicas=2
eventually 30 shows 'exceeded quota: none, requested: pods=1, used: pods=0, limited: pods=0' k get events
k set resources deployment web --requests=cpu=1m
k rollout status deployment web --timeout=90s
k delete quota none
ok "a quota of zero refuses the pods in its scope, and no others"

k create quota none --hard=pods=0 --scopes=BestEffort
eventually 30 shows 'pods: 0/0' k get quota none
k create job refused --image=pause:3.9
eventually 30 k get job refused -o jsonpath='{.status.startTime}' --allow-missing-template-keys=false
is "$(k get job refused -o jsonpath='{.status.active}')" '' 'pods of a Job that were refused'
k delete job refused
k patch quota none -p '{"spec": {"hard": {"pods": "1"}}}'
daemon() { # NODE
  k apply -f - 2> /dev/null << END
apiVersion: extensions/v1beta1
kind: DaemonSet
metadata: {name: one}
spec:
  templateGeneration: 1
  template:
    metadata: {labels: {app: one}}
    spec: {nodeSelector: {kubernetes.io/hostname: $1}, containers: [{name: c, image: "pause:3.9"}]}
END
  eventually 90 shows "$1" k get pods -l app=one -o jsonpath='{..nodeName}'
}
daemon node-1
daemon node-2
k delete daemonset/one quota/none --cascade=foreground
ok "a Job does not count refused pods, and a DaemonSet moves under a quota of one"

k create poddisruptionbudget web --selector=app=web --min-available=2
k wait pdb/web --for=jsonpath='{.status.currentHealthy}'=2 --timeout=30s
pod=$(k get pods -o jsonpath='{.items[0].metadata.name}')
evict() { kubectl create --raw "/api/v1/namespaces/$NS/pods/$pod/eviction" -f - <<< '{"apiVersion":"policy/v1","kind":"Eviction"}'; }
shows "would violate the pod's disruption budget" evict
k scale deployment web --replicas=3
k wait pdb/web --for=condition=DisruptionAllowed --timeout=60s
shows Success evict
ok "an eviction waits until the budget allows it"

shows 'policy/v1beta1 PodDisruptionBudget is deprecated in v1.21+' k get poddisruptionbudgets.v1beta1.policy
is "$(k get deployments.v1beta1.extensions web -o jsonpath='{.apiVersion}' 2> /dev/null)" extensions/v1beta1
shows 'use kubectl rollout undo' k patch deployments.v1beta1.extensions web -p '{"spec": {"rollbackTo": {"revision": 1}}}'
ok "old versions show the same objects, with a warning"

label() { kubectl label namespace "$NS" --overwrite "pod-security.kubernetes.io/$1"; }
shows 'must be one of privileged, baseline, restricted' label enforce=strict
shows 'violate the new PodSecurity enforce level "restricted:latest"' label enforce=restricted
shows 'Warning: would violate PodSecurity' k create deployment other --image=pause:3.9 --replicas=0
shows 'is forbidden: violates PodSecurity "restricted:latest": privileged' k run root --image=pause:3.9 --privileged
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: modest}
spec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
  - {name: c, image: "pause:3.9", securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}
END
k wait pod/modest --for=condition=Ready --timeout=60s
ok "Pod Security warns, refuses, and admits a pod that complies"

shows 'enforcee has no effect' label enforcee=baseline
label enforce-version=v1.18
k run older --image=pause:3.9 --dry-run=server --override-type=strategic --overrides='{"spec": {"containers": [{"name": "older",
  "securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false}}]}}'
ok "an older version of the standards asks less"
