#!/usr/bin/env bash
# A Job whose pod is deleted before it starts.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create -f - << 'END'
apiVersion: batch/v1
kind: Job
metadata: {name: unstarted}
spec:
  backoffLimit: 0
  podReplacementPolicy: Failed
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "absent:1", imagePullPolicy: Never}]
END
watch_shows 30 ErrImageNeverPull k get pods -l job-name=unstarted
k delete pods -l job-name=unstarted --timeout=30s
k wait job/unstarted --for=condition=Failed --timeout=30s
ok "a pod that is deleted before it starts ends as Failed, and its Job goes on"
