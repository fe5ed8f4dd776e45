#!/usr/bin/env bash
# The sizeLimit of an emptyDir is enforced.
# seconds: 20
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k apply -f - << 'END'
apiVersion: v1
kind: Pod
metadata: {name: filler}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: v, emptyDir: {sizeLimit: 1Mi}}]
  containers: [{name: c, image: "busybox:1.36", command: [sleep, "600"], volumeMounts: [{name: v, mountPath: /v}]}]
END
k wait pods --all --for=condition=Ready --timeout=90s
k exec filler -- sh -c 'head -c 3000000 /dev/zero > /v/file'
watch_shows 60 Evicted k get pod filler -o jsonpath='{.status.reason}'
ok "a pod that overfills its emptyDir is evicted"
