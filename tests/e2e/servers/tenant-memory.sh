#!/usr/bin/env bash
# Tenants with the role edit cannot exhaust a server with 512 MiB, whose memory stays near what its pools report.
# SEED and LOAD_SECONDS choose another run.
# long: 210
# tags: own-lab heavy
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/grpc.bash"

server_pid() { cut -d ' ' -f 1 "$LAB/pids/server-1"; }
limit_memory() { # MIB
  local groups
  groups=$(< "/proc/$(server_pid)/cgroup")
  has "$groups" caravel-lab
  if [[ $groups == *:memory:* ]]; then
    echo $(($1 << 20)) > "/sys/fs/cgroup/memory$(sed -n 's/^[0-9]*:memory://p' <<< "$groups")/memory.limit_in_bytes"
  else
    echo $(($1 << 20)) > "/sys/fs/cgroup$(sed -n 's/^0:://p' <<< "$groups")/memory.max"
  fi
}
restart() { lab stop server-1; lab start server-1; eventually 90 api /readyz; }
run() { # PROGRAM OPTIONS...
  "$GRPC_PYTHON" -B "$(dirname "${BASH_SOURCE[0]}")/$1" --server "$(kubectl config view --minify --output 'jsonpath={..server}')" \
    --ca "$work/ca.crt" --pid "$(server_pid)" "${@:2}"
}
tenants() { run tenant_memory.py --seed "${SEED:-1}" "$@"; }

own_lab --nodes 1
generate_stubs "$work"
kubectl config view --minify --flatten --output 'jsonpath={..certificate-authority-data}' | base64 -d > "$work/ca.crt"
limit_memory 512
restart
shows 'caravel_store_quota_bytes 134217728' api /metrics

kubectl create -f - > /dev/null << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: edit-more, labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true"}}
rules: [{apiGroups: [example.com, discovery.k8s.io], resources: [widgets, endpointslices], verbs: ["*"]}]
END
kubectl create clusterrolebinding monitoring --clusterrole system:monitoring --serviceaccount default:default > /dev/null
TOKENS=$(kubectl create token default)
for tenant in tenant-1 tenant-2; do
  kubectl create namespace $tenant > /dev/null
  kubectl --namespace $tenant create rolebinding edit --clusterrole edit --serviceaccount $tenant:default > /dev/null
  eventually 30 gives yes kubectl --namespace $tenant auth can-i create widgets --as system:serviceaccount:$tenant:default
  eventually 30 api /api/v1/namespaces/$tenant/serviceaccounts/default
  TOKENS+=" $(kubectl --namespace $tenant create token default)"
done
export TOKENS

run idle_watches.py
ok "idle watches keep no copy of a large event, over HTTP, gRPC and WebSocket"

tenants --write "${LOAD_SECONDS:-90}" --rest 20
ok "the server's memory follows its pools while tenants grow, shrink and replace large objects"

restart
tenants --write 0 --rest 30
kubectl create configmap small > /dev/null
ok "it starts again with those objects, and a small namespace can still write"
