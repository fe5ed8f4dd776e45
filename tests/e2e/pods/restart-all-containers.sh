#!/usr/bin/env bash
# A restart rule of one container restarts the whole pod in place.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
k apply -f - > /dev/null << 'END'
apiVersion: v1
kind: Pod
metadata: {name: options}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: work, emptyDir: {}}
  initContainers:
  - name: init
    image: busybox:1.36
    command: [sh, -c, "cd /work; echo >> runs; echo RUNS=\\'$(wc -l < runs)\\' > env"]
    volumeMounts: [{name: work, mountPath: /work}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    env:
    - {name: RUNS, valueFrom: {fileKeyRef: {volumeName: work, path: env, key: RUNS}}}
    volumeMounts: [{name: work, mountPath: /work}]
  - name: watcher
    image: busybox:1.36
    command: [sh, -c, 'until rm /work/again 2> /dev/null; do sleep 0.2; done; exit 42']
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]
    volumeMounts: [{name: work, mountPath: /work}]
END
inside() { k exec options --container main -- sh -c "$1"; }
k wait --for=condition=Ready pod/options --timeout=60s > /dev/null
is "$(inside 'echo $RUNS')" 1
inside 'touch /work/again' || true
eventually 60 shows 'run 2' inside 'echo run $RUNS'
watch_shows 30 'Running 1 1 1' k get pod options --output jsonpath='{.status.phase} {..restartCount}'
ok "RestartAllContainers runs the init container and all others again"
