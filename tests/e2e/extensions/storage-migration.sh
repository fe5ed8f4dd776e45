#!/usr/bin/env bash
# A StorageVersionMigration rewrites custom resources, so that their old version can be removed from the CRD.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
crd=things.migration.example.com
trap 'kubectl delete storageversionmigration "$NS" --ignore-not-found; kubectl delete crd "$crd"; kubectl delete namespace "$NS" --wait=false' EXIT
define() { # STORAGE-VERSION [OTHER-VERSION]
  local rest='served: true, schema: {openAPIV3Schema: {type: object}}'
  kubectl apply -f - << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $crd}
spec:
  group: ${crd#*.}
  scope: Namespaced
  names: {plural: things, kind: Thing}
  versions: [{name: $1, storage: true, $rest}${2:+, {name: $2, storage: false, $rest\}}]
END
}
revision() { k get "$crd" a -o jsonpath='{.metadata.resourceVersion}'; }

define v1
kubectl wait crd "$crd" --for=condition=Established --timeout=30s
k create -f - << END
apiVersion: ${crd#*.}/v1
kind: Thing
metadata: {name: a}
END
before=$(revision)
define v2 v1
shows storedVersions define v2
kubectl create -f - << END
apiVersion: storagemigration.k8s.io/v1
kind: StorageVersionMigration
metadata: {name: $NS}
spec: {resource: {group: ${crd#*.}, resource: things}}
END
kubectl wait storageversionmigration "$NS" --for=condition=Succeeded --timeout=30s
(($(revision) > before)) || die "the object was not rewritten"
define v2
ok "after a migration the old version can be removed"
