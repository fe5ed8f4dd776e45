#!/usr/bin/env bash
# Owners and dependents across an extension server, and a namespace that takes its objects there with it.
# long: 30
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
export KUBECACHEDIR=$work/cache
trap 'kubectl delete apiservice v1.kept.example.com --ignore-not-found; kill "$(< "$work/pid")"; kubectl delete namespace "$NS" --wait=false; rm -rf "$work"' EXIT

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=kept -keyout "$work/key" -out "$work/crt" 2> /dev/null
# shellcheck disable=SC2016 # for the shell on that host
lab exec server-1 -- sh -c 'echo $$ > "$0/pid"; exec /usr/bin/python3 "$1" 18443 "$0/crt" "$0/key"' "$work" \
  "$(realpath "$(dirname "${BASH_SOURCE[0]}")/extension_server.py")" > "$work/log" 2>&1 &
k create service externalname kept --external-name=localhost
kubectl apply -f - << END
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.kept.example.com}
spec: {group: kept.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true,
  service: {namespace: $NS, name: kept, port: 18443}}
END
kubectl wait apiservice/v1.kept.example.com --for=condition=Available --timeout=60s

declare -A kinds=([wish]='"apiVersion": "kept.example.com/v1", "kind": "Wish"' [configmap]='"apiVersion": "v1", "kind": "ConfigMap"')
make() { # KIND/NAME [OWNER]
  local owner=''
  [[ -z ${2:-} ]] || owner="{${kinds[${2%/*}]}, \"name\": \"${2#*/}\", \"uid\": \"$(k get "$2" -o jsonpath='{.metadata.uid}')\", \"blockOwnerDeletion\": true}"
  k create --validate=false -f - <<< "{${kinds[${1%/*}]}, \"metadata\": {\"name\": \"${1#*/}\", \"ownerReferences\": [$owner]}}" > /dev/null
}
for how in stays background foreground orphan; do
  make configmap/$how; make wish/of-map-$how configmap/$how
  make wish/$how; make wish/of-wish-$how wish/$how; make configmap/of-wish-$how wish/$how
  [[ $how == stays ]] || k delete {configmap,wish}/$how --cascade=$how --wait=false
done
left() { is "$(k get "$1" -o jsonpath='{.items[*].metadata.name}' | xargs -n 1 | sort | xargs)" "$2"; }
eventually 90 left wishes 'of-map-orphan of-map-stays of-wish-orphan of-wish-stays stays'
eventually 90 left configmaps 'kube-root-ca.crt of-wish-orphan of-wish-stays stays'
gives '' k get wish/of-map-orphan wish/of-wish-orphan configmap/of-wish-orphan -o jsonpath='{..ownerReferences[*].uid}'
ok "dependents go with their owners, or are orphaned, in both directions"

kubectl create namespace "$NS-doomed"
NS=$NS-doomed make wish/doomed
kubectl delete namespace "$NS-doomed" --timeout=60s
gives '' kubectl -n "$NS-doomed" get wishes -o name
k get wish/stays
ok "a namespace takes its own objects in the extension server with it"
