#!/usr/bin/env bash
# The definitions of cert-manager, the Prometheus operator and Argo CD, as published: applied, explained, filled and removed.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
KUBECACHEDIR=$(mktemp -d)
export KUBECACHEDIR
declare -A samples=(
  [certificates.cert-manager.io]=cert
  [prometheusrules.monitoring.coreos.com]=pr
  [servicemonitors.monitoring.coreos.com]=servicemon
  [applications.argoproj.io]=app
)
trap 'kubectl delete crd "${!samples[@]}" --ignore-not-found --timeout=60s; kubectl delete namespace "$NS" --wait=false; rm -rf "$KUBECACHEDIR"' EXIT

for name in "${!samples[@]}"; do
  kubectl apply --server-side -f "$DEFINITIONS/$name.yaml"
  eventually 60 kubectl wait --for condition=Established "crd/$name" --timeout=10s
  eventually 60 k apply -f "$DEFINITIONS/${samples[$name]}.yaml"
  k get "$name" gen
done
shows 'Namespaced   v1(storage)' kubectl get crd certificates.cert-manager.io
eventually 60 shows 'Name of the Secret' kubectl explain certificate.spec.secretName
eventually 60 shows repoURL kubectl explain application.spec.source --output plaintext-openapiv2
shows test-certificate k get cert
k patch application gen --type merge -p '{"spec": {"project": "other"}}'
shows ' other' k get app -o wide
ok "published definitions are served, with their columns, short names and explanations"

shows 'Unsupported value: "poem"' k patch certificate gen --type merge -p '{"spec": {"usages": ["poem"]}}'
shows 'should match' k patch servicemonitor gen --type merge -p '{"spec": {"endpoints": [{"interval": "often"}]}}'
shows 'unknown field "spec.colour"' k patch application gen --type merge -p '{"spec": {"colour": "red"}}'
shows 'is invalid' kubectl create -f "$DEFINITIONS/argoproj.io_clusterworkflowtemplates.yaml"
ok "their schemas are enforced, and one that is not structural is refused"
