#!/usr/bin/env bash
# Pod Security admission, by the labels of a namespace.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k run running --image=pause:3.9
label() { kubectl label namespace "$NS" --overwrite "pod-security.kubernetes.io/$1"; }
shows 'must be one of privileged, baseline, restricted' label enforce=strict
shows 'violate the new PodSecurity enforce level "restricted:latest"' label enforce=restricted
shows 'Warning: would violate PodSecurity' k create deployment other --image=pause:3.9 --replicas=0
shows 'is forbidden: violates PodSecurity "restricted:latest": privileged' k run root --image=pause:3.9 --privileged
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: modest}
spec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
  - {name: c, image: "pause:3.9", securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}
END
k wait pod/modest --for=condition=Ready --timeout=60s
ok "Pod Security warns, refuses, and admits a pod that complies"

shows 'enforcee has no effect' label enforcee=baseline
label enforce-version=v1.18
k run older --image=pause:3.9 --dry-run=server --override-type=strategic --overrides='{"spec": {"containers": [{"name": "older",
  "securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false}}]}}'
ok "an older version of the standards asks less"
