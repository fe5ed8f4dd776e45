#!/usr/bin/env bash
# A kopf operator with admission webhooks; then the same cluster with the operator gone.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
: "${KOPF:=/var/lib/caravel-tests/kopf/bin/kopf}"
WORK=$(mktemp -d)
export NS WORK
clean() {
  kill "$(cat "$WORK/pid")" 2> /dev/null || true
  kubectl delete --ignore-not-found {mutatingwebhookconfiguration,validatingwebhookconfiguration}/"$NS.example.com" crd/kettles.example.com --wait=false
  kubectl delete namespace "$NS" --wait=false
  rm -rf "$WORK"
}
trap clean EXIT

# Self-signed and marked as a CA, like the certificates that kopf generates.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=kopf \
  -addext subjectAltName=IP:127.0.0.1 -keyout "$WORK/tls.key" -out "$WORK/tls.crt" 2> /dev/null
kubectl apply -f - << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: kettles.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: kettles, kind: Kettle}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
END
kubectl wait --for condition=Established crd/kettles.example.com
# The operator runs on the server's host, where both reach each other on loopback.
sed 's|server: https://.*|server: https://127.0.0.1:6443|' "$KUBECONFIG" > "$WORK/kubeconfig"
# shellcheck disable=SC2016
lab exec server-1 -- sh -c 'echo $$ > "$0/pid"; exec "$@"' "$WORK" env NS="$NS" WORK="$WORK" KUBECONFIG="$WORK/kubeconfig" \
  PYTHONDONTWRITEBYTECODE=1 "$KOPF" run --standalone --namespace "$NS" "$(realpath "$(dirname "${BASH_SOURCE[0]}")")/kopf_operator.py" > "$WORK/log" 2>&1 &

kettle() { # NAME SPEC [FLAG]
  k create "${@:3}" -f - << END
apiVersion: example.com/v1
kind: Kettle
metadata: {name: $1, labels: {e2e: $NS}}
spec: $2
END
}
eventually 60 shows 'denied the request: too much water' kettle big '{litres: 9}' --dry-run=server || die "$(cat "$WORK/log")"
eventually 30 shows 'litres: 1' kettle plain '{colour: red}' --dry-run=server -o yaml
shows 'Warning: this takes a while' kettle slow '{litres: 3}'
watch_shows 30 '{"litres":3}' k get kettle slow -o 'jsonpath={.status.boil}'
ok "kopf registers its webhooks, which mutate, warn and deny, and it handles what they admit"

k apply -f - << END
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web}
spec:
  selector: {matchLabels: {e2e: $NS}}
  template:
    metadata: {labels: {e2e: $NS}}
    spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: "nginx:1.23"}]}
END
watch_shows 30 kube-system:replicaset-controller k get pods -o 'jsonpath={..annotations.creator}'
ok "a controller's pods go through the webhook"

# On SIGTERM kopf would remove its webhooks.
kill -KILL "$(cat "$WORK/pid")"
eventually 30 shows 'failed calling webhook' kettle late '{litres: 1}' --dry-run=server
shows "of ValidatingWebhookConfiguration $NS.example.com is failing" "$CARAVEL" doctor
kubectl delete {mutatingwebhookconfiguration,validatingwebhookconfiguration}/"$NS.example.com"
eventually 30 kettle late '{litres: 1}'
ok "doctor names a dead webhook, and removing it ends the failures"
