#!/usr/bin/env bash
# A chart that brings a metrics APIService installs without --take-ownership, and the built-in API returns when it is uninstalled.
# long: 30
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
export HELM_CACHE_HOME=$work/cache HELM_CONFIG_HOME=$work/config HELM_DATA_HOME=$work/data
trap 'kubectl delete apiservice -l "test=$NS"; kubectl delete namespace "$NS" --wait=false; rm -rf "$work"' EXIT
mkdir -p "$work/chart/templates"
echo '{apiVersion: v2, name: adapter, version: 1.0.0}' > "$work/chart/Chart.yaml"

for case in '3 custom.metrics.k8s.io' '4 external.metrics.k8s.io'; do
  read -r version group <<< "$case"
  helm=("helm${version#4}" --namespace "$NS")
  cat > "$work/chart/templates/api.yaml" << END
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.$group, labels: {test: $NS}}
spec: {group: $group, version: v1beta1, groupPriorityMinimum: 200, versionPriority: 50, insecureSkipTLSVerify: true, service: {namespace: $NS, name: adapter}}
END
  eventually 60 shows Local kubectl get apiservice "v1beta1.$group"
  shows created kubectl create --dry-run=server -f "$work/chart/templates/api.yaml"
  "${helm[@]}" install adapter "$work/chart"
  has "$(kubectl get apiservice "v1beta1.$group")" "$NS/adapter"
  shows ServiceUnavailable kubectl get --raw "/apis/$group/v1beta1"
  "${helm[@]}" uninstall adapter
  has "$(kubectl get --raw "/apis/$group/v1beta1")" APIResourceList
  ok "Helm $version replaces $group, and it returns"
done
