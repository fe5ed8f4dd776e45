#!/usr/bin/env bash
# Variables from files, owners and options of volumes, and restarting all containers.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/lib.bash"
k create secret generic keys --from-literal=a=1 --from-literal=b=2 > /dev/null
k apply -f - > /dev/null << 'END'
apiVersion: v1
kind: Pod
metadata: {name: options}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: work, emptyDir: {mode: 0750}}
  - {name: keys, secret: {secretName: keys, defaultUser: 7, items: [{key: a, path: a}, {key: b, path: b, user: 8}]}}
  initContainers:
  - name: init
    image: busybox:1.36
    command: [sh, -c, "cd /work; echo >> runs; echo RUNS=\\'$(wc -l < runs)\\' > env; ln -sf /etc/passwd link; cp /bin/busybox true"]
    volumeMounts: [{name: work, mountPath: /work}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    env:
    - {name: RUNS, valueFrom: {fileKeyRef: {volumeName: work, path: env, key: RUNS}}}
    - {name: OUTSIDE, valueFrom: {fileKeyRef: {volumeName: work, path: link, key: root, optional: true}}}
    volumeMounts: [{name: work, mountPath: /work, bindMountOptions: [noexec]}, {name: keys, mountPath: /keys}]
  - name: watcher
    image: busybox:1.36
    command: [sh, -c, 'until rm /work/again 2> /dev/null; do sleep 0.2; done; exit 42']
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]
    volumeMounts: [{name: work, mountPath: /work}]
END
inside() { k exec options --container main -- sh -c "$1"; }
k wait --for=condition=Ready pod/options --timeout=60s > /dev/null
is "$(inside 'echo $RUNS ${OUTSIDE-unset}')" '1 unset'
ok "a variable comes from a file in the volume, and never from one outside it"

is "$(inside 'echo $(stat -c %a /work) $(stat -Lc %u /keys/a /keys/b)')" '750 7 8'
has "$(inside '/work/true 2>&1 || true')" 'Permission denied'
ok "volumes have the mode, owners and mount options that the pod asks for"

inside 'touch /work/again' || true
eventually 60 shows 'run 2' inside 'echo run $RUNS'
eventually 30 shows 'Running 1 1 1' k get pod options --output jsonpath='{.status.phase} {..restartCount}'
ok "RestartAllContainers runs the init container and all others again"
