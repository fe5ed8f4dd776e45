#!/usr/bin/env bash
# An application works again after it is exported, deleted and created without status, UIDs and owners, as a backup tool does.
# Three namespaces are restored: in Velero's order, reversed, and shuffled by SEED.
# long: 20 data
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
here=$(dirname "${BASH_SOURCE[0]}")
source "$here/../support/lib.bash"
source "$here/../support/network.bash"
own_lab --nodes 1 --load-balancer-pool --server-config 'horizontal-pod-autoscaler-sync-period: 1s'
node=$(host_ip node-1)
server=$(host_ip server-1)
orders=(velero reversed shuffled)
kinds=storageclasses,pv,pvc,secrets,deployments,replicasets,pods,hpa,services,endpoints,endpointslices,ingresses,gateways,httproutes

group=gateway.networking.k8s.io
for names in GatewayClass:gatewayclasses:Cluster Gateway:gateways:Namespaced HTTPRoute:httproutes:Namespaced; do
  IFS=: read -r kind plural scope <<< "$names"
  cat << END
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.$group, annotations: {api-approved.kubernetes.io: unapproved}}
spec:
  group: $group
  scope: $scope
  names: {kind: $kind, plural: $plural}
  versions:
  - {name: v1, served: true, storage: true, subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
done | kubectl create --validate=false -f - > /dev/null
eventually 60 kubectl wait crd --all --for=condition=Established

create_namespace() {
  kubectl create namespace "$NS" > /dev/null
  eventually 60 api "/api/v1/namespaces/$NS/serviceaccounts/default"
}
query() { api "$1/namespaces/$NS/$2" | jq -er "$3"; } # API-PREFIX RESOURCE FILTER
get() { curl -sSk --noproxy '*' --connect-timeout 2 --max-time 60 "$@"; }
by_load_balancer() { address=$(query /api/v1 services/web '.status.loadBalancer.ingress[0].ip') && get "http://$address/"; }
by_gateway() { address=$(query /apis/$group/v1 gateways/main '.status.addresses[0].value') && get "http://$address:8080/"; }
by_ingress() { get --header "Host: $1.$NS.test" "http://$node/"; }
# The Services without a selector route to the API server, which checks the token.
with_token() { # SERVICE
  port=$(query /api/v1 "services/$1" '.spec.ports[0].nodePort') && token=$(query /api/v1 secrets/token '.data.token | @base64d') &&
    get --oauth2-bearer "$token" "https://$node:$port/api"
}
reorder() { # ORDER
  case $1 in
    velero) cat ;;
    reversed) tac ;;
    shuffled) awk -v seed="${SEED:-1}" 'BEGIN { srand(seed) } { print rand() "\t" $0 }' | sort | cut -f 2- ;;
  esac
}

in_each_namespace() { # FUNCTION: runs side by side
  local job jobs=() status=0
  for NS in "${orders[@]}"; do
    "$1" &
    jobs+=($!)
  done
  for job in "${jobs[@]}"; do wait "$job" || status=$?; done
  return "$status"
}

deploy() {
  create_namespace
  sed "s/NAMESPACE/$NS/; s/SERVER_IP/$server/" "$here/restore.yaml" | k create --validate=false -f - > /dev/null
  k rollout status deployment/web --timeout=120s > /dev/null
  k exec deployment/web -- sh -c "echo $NS > /www/index.html"
  eventually 60 gives "$NS" by_gateway
  k wait hpa/sleeper --for=condition=ScaledToZero --timeout=120s > /dev/null
  gives 0 query /apis/apps/v1 deployments/sleeper .spec.replicas
}
restore() {
  create_namespace
  jq -c --arg namespace "$NS" -f "$here/restore.jq" "$work/export.json" | reorder "$NS" > "$work/$NS.json"
  # A controller may create an object first. Nothing is tried twice, which would hide a wrong deletion.
  kubectl create --validate=false -f "$work/$NS.json" > "$work/$NS.log" 2>&1 || true
  gives '' sed -E '/ created$|^Warning:|\(AlreadyExists\)/d' "$work/$NS.log"
}
verify() {
  eventually 120 gives "$NS" by_load_balancer
  eventually 60 gives "$NS" by_ingress web
  eventually 60 gives "$NS" by_gateway
  eventually 60 gives "$NS" k exec deployment/web -- timeout 5 wget -qO- http://alias
  ok "$NS: the retained volume's page is served by the load balancer, the Ingress, the Gateway and a DNS name"
  eventually 60 shows APIVersions with_token by-endpoints
  eventually 60 shows APIVersions with_token by-slice
  ok "$NS: Services without a selector keep their addresses, and the Secret has a valid token"
  eventually 60 gives ReplicaSet query /api/v1 'pods?labelSelector=app=web' '.items[].metadata.ownerReferences[0].kind'
  eventually 60 gives Deployment query /apis/apps/v1 'replicasets?labelSelector=app=web' '.items[].metadata.ownerReferences[0].kind'
  eventually 60 gives 1 query /apis/discovery.k8s.io/v1 'endpointslices?labelSelector=kubernetes.io/service-name=web' '[.items[].endpoints[]?] | length'
  ok "$NS: one pod and one ReplicaSet remain, with owners, and no stale endpoint"
  eventually 120 gives awake by_ingress sleeper
  ok "$NS: a request wakes the site that was scaled to zero"
}

in_each_namespace deploy
kubectl get "$kinds" --all-namespaces --output json > "$work/export.json"
kubectl delete namespaces,storageclasses "${orders[@]}" --timeout=120s > /dev/null
kubectl delete pv --all --timeout=60s > /dev/null
in_each_namespace restore
in_each_namespace verify
