#!/usr/bin/env bash
# Evictions respect a PodDisruptionBudget.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create deployment web --image=pause:3.9 --replicas=2
k rollout status deployment web --timeout=90s
k create poddisruptionbudget web --selector=app=web --min-available=2
k wait pdb/web --for=jsonpath='{.status.currentHealthy}'=2 --timeout=30s
pod=$(k get pods -o jsonpath='{.items[0].metadata.name}')
evict() { kubectl create --raw "/api/v1/namespaces/$NS/pods/$pod/eviction" -f - <<< '{"apiVersion":"policy/v1","kind":"Eviction"}'; }
shows "would violate the pod's disruption budget" evict
k scale deployment web --replicas=3
k wait pdb/web --for=condition=DisruptionAllowed --timeout=60s
shows Success evict
ok "an eviction waits until the budget allows it"
