#!/usr/bin/env bash
# API versions that Kubernetes has removed.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create deployment web --image=pause:3.9 --replicas=0
k create poddisruptionbudget web --selector=app=web --min-available=2
shows 'policy/v1beta1 PodDisruptionBudget is deprecated in v1.21+' k get poddisruptionbudgets.v1beta1.policy
is "$(k get deployments.v1beta1.extensions web -o jsonpath='{.apiVersion}' 2> /dev/null)" extensions/v1beta1
shows 'use kubectl rollout undo' k patch deployments.v1beta1.extensions web -p '{"spec": {"rollbackTo": {"revision": 1}}}'
ok "old versions show the same objects, with a warning"

for pool in first second; do
  k apply -f - << END
apiVersion: extensions/v1beta1
kind: DaemonSet
metadata: {name: one}
spec:
  templateGeneration: 1
  template:
    metadata: {labels: {app: one}}
    spec: {nodeSelector: {pool: $pool}, containers: [{name: c, image: "pause:3.9"}]}
END
  gives "$pool" k get daemonsets.apps one -o jsonpath='{.spec.template.spec.nodeSelector.pool}'
done
ok "a DaemonSet with a templateGeneration is created and changed"
