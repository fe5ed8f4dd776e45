#!/usr/bin/env bash
# What a user of this release types on a server that has server.yaml, beside a node that has node.yaml.
set -Eeuo pipefail
trap 'echo "failed at commands.sh:$LINENO: $BASH_COMMAND" >&2' ERR
shows() { "${@:2}" | grep -F -- "$1"; } # TEXT COMMAND...

kubectl apply -f "${BASH_SOURCE[0]%/*}/manifests.yaml"
kubectl rollout status deployment nginx --timeout=180s
shows '50 11250 kept 10.52.' kubectl get nodes --selector kept=yes,rack=a --output \
  'jsonpath={..capacity.pods} {..kubeletEndpoint.Port} {..taints[?(@.value=="yes")].key} {..podCIDR}'
shows 10.53. kubectl get service nginx
shows svc.kept.local kubectl exec deployment/nginx -- cat /etc/resolv.conf
shows 'Hello from Caravel' curl --silent --noproxy '*' --max-time 5 --retry 60 --retry-delay 1 --retry-all-errors http://node-1:30080
test -s /var/lib/caravel/audit.log

shows K10 "$CARAVEL" token create --ttl-hours 2 --description kept
shows kept "$CARAVEL" token list
shows '"role": "voter"' "$CARAVEL" member list --output json
shows 'caravel server --join https://' "$CARAVEL" member add --ttl-hours 2
shows '"node node-1"' "$CARAVEL" certificate list --output json
shows 'server: https://server-1:6443' "$CARAVEL" kubeconfig --server https://server-1:6443
"$CARAVEL" snapshot save --kubeconfig /etc/caravel/kubeconfig.yaml /var/lib/caravel/kept.snapshot
shows 'whole: ' "$CARAVEL" snapshot verify --keys /etc/caravel/keys /var/lib/caravel/kept.snapshot
"$CARAVEL" snapshot list --dir /var/lib/caravel --output json
