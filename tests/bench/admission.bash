#!/usr/bin/env bash
# The section `admission` of tests/bench/run: creates through one webhook and through one policy, on the control planes of kubernetes.bash.
# shellcheck shell=bash disable=SC2154 # work, plane and children are set by tests/bench/run and kubernetes.bash

admission_rule='{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}'
webhook_address=127.0.0.1:26450

plane_kubectl() {
  inside kubectl --kubeconfig /dev/null --server "https://127.0.0.1:$plane_port" --certificate-authority "$plane/ca.crt" \
    --client-certificate "$plane/admin.crt" --client-key "$plane/admin.key" "$@"
}

admission_none() { :; }

admission_webhook() {
  plane_kubectl create --validate=false -f - << END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: bench}
webhooks:
- name: bench.example.com
  sideEffects: None
  admissionReviewVersions: [v1]
  rules: [$admission_rule]
  clientConfig: {url: "https://$webhook_address/", caBundle: $(base64 -w0 "$work/webhook.crt")}
END
}

admission_policy() {
  plane_kubectl create --validate=false -f - << END
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: bench}
spec:
  matchConstraints: {resourceRules: [$admission_rule]}
  validations: [{expression: "!object.metadata.name.startsWith('denied') && object.data.all(key, size(key) < 64)"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: bench}
spec: {policyName: bench, validationActions: [Deny]}
END
}

was_used() { # none|webhook|policy
  case $1 in
    webhook) plane_kubectl get --raw /metrics | grep -E '^apiserver_admission_webhook_request_total.*"bench.* [0-9]{4,}$' > /dev/null ;;
    policy) [[ $(plane_kubectl -n create create configmap denied --from-literal=a=b 2>&1) == *'denied request'* ]] ;;
  esac
}

measure_admission() { # ours|peer
  local through
  for through in none webhook policy; do
    fresh_control_plane "$1" && "admission_$through" > /dev/null || return
    # The peer loads policies once a second.
    sleep 2
    load_plane "$1-$through-1" --namespace create create --clients 1 --count 1000
    load_plane "$1-$through-64" --namespace create create --clients 64 --count 5000
    was_used "$through" || { echo "$1 did not use the $through"; return 1; }
  done
  stop_control_plane
}

bench_admission() {
  local through
  peer_programs && bench_program || return
  section "Admission, beside $("$KUBE_BIN/kube-apiserver" --version)"
  hold_namespace || return
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=bench \
    -addext subjectAltName=IP:127.0.0.1 -keyout "$work/webhook.key" -out "$work/webhook.crt" 2> /dev/null
  nsenter -t "$namespace_holder" -n "$BENCH" webhook --listen $webhook_address --cert "$work/webhook.crt" --key "$work/webhook.key" &
  children+=($!)
  for _ in $(rounds); do measure_admission ours && measure_admission peer || return; done
  for through in none webhook policy; do
    rate_rows "create 1 KB ConfigMap, admission: $through, per s" "$through-1" -
    rate_rows '  64 clients' "$through-64" -
  done
}
