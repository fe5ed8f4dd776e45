#!/usr/bin/env bash
# A ReadWriteOncePod claim is used by one pod at a time, also if the scheduler is bypassed.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"

k create -f - > /dev/null <<< '{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
  "spec": {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Mi"}}}}'
data='volumeMounts: [{name: data, mountPath: /data}]' claim='volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]'
pod app "$idle, $data" "$claim"
ready app
pod second "$idle, $data" "nodeName: $(field pod/app .spec.nodeName), $claim"
watch_shows 60 'ReadWriteOncePod access mode and is already in use' k get events --field-selector involvedObject.name=second
k delete pod app --timeout=60s > /dev/null
ready second
ok 'a second pod gets a ReadWriteOncePod claim only after the first'
