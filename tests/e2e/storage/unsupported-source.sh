#!/usr/bin/env bash
# A pod with a volume source that is not implemented gets a warning, and does not run.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

said=$(k create -f - 2>&1 <<< 'apiVersion: v1
kind: Pod
metadata: {name: apart}
spec:
  containers: [{name: main, image: "busybox:1.36", volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, projected: {sources: [{podCertificate: {signerName: example.com/s, keyType: ED25519, credentialBundlePath: p}}]}}]') || die "$said"
[[ $said == *'Warning: spec.volumes[0].projected.sources[0].podCertificate: Caravel does not support'* ]] || die "$said"
k wait --for=jsonpath='{.status.containerStatuses[0].state.waiting.message}' pod/apart --timeout=30s > /dev/null
said=$(k get pod apart -o jsonpath='{.status.phase} {.status.containerStatuses[0].state.waiting.message}')
[[ $said == 'Pending '*'does not support pod certificates'* ]] || die "$said"
said=$("$CARAVEL" doctor 2>&1) || true
[[ $said == *'/apart: spec.volumes[0]'* ]] || die "$said"
ok 'a pod does not run without a volume source that Caravel lacks'

shows 'Warning: spec.scheduling: Caravel does not support pod groups' k create --dry-run=server -f - <<< 'apiVersion: batch/v1
kind: Job
metadata: {name: gang}
spec:
  scheduling: {}
  template: {spec: {restartPolicy: Never, containers: [{name: main, image: "busybox:1.36"}]}}'
ok "a Job's spec.scheduling is ignored with a warning"
