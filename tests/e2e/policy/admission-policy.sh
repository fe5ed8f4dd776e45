#!/usr/bin/env bash
# A ValidatingAdmissionPolicy, with rules in CEL.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
trap 'kubectl delete --ignore-not-found validatingadmissionpolicy{,binding}/"$NS"; kubectl delete namespace "$NS" --wait=false' EXIT

kubectl apply -f - << END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: $NS}
spec:
  matchConstraints: {resourceRules: [{operations: [CREATE], apiGroups: [apps], apiVersions: [v1], resources: [deployments]}]}
  validations: [{expression: "object.spec.replicas < 3", message: too many}, {expression: "true || object.spec.colour == 1"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: $NS}
spec:
  policyName: $NS
  validationActions: [Deny]
  matchResources: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: $NS}}}
END
eventually 30 shows 'denied request: too many' k create deployment web --image nginx:1.23 --replicas 3 --dry-run=server
watch_shows 30 "undefined field 'colour'" kubectl get validatingadmissionpolicy "$NS" -o 'jsonpath={.status.typeChecking}'
ok "a policy is enforced and type-checked"
