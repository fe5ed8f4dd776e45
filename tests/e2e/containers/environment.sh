#!/usr/bin/env bash
# A container's variables: byte for byte from a Secret, and from a file in a volume.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
k create secret generic word --from-literal=WORD=$'gr\xfcn' > /dev/null
pod bytes "$idle, envFrom: [{secretRef: {name: word}}]"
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
    command: [sh, -c, "cd /work; echo >> runs; echo RUNS=\\'$(wc -l < runs)\\' > env; ln -sf /etc/passwd link"]
    volumeMounts: [{name: work, mountPath: /work}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    env:
    - {name: RUNS, valueFrom: {fileKeyRef: {volumeName: work, path: env, key: RUNS}}}
    - {name: OUTSIDE, valueFrom: {fileKeyRef: {volumeName: work, path: link, key: root, optional: true}}}
    volumeMounts: [{name: work, mountPath: /work}]
END
inside() { k exec options --container main -- sh -c "$1"; }
ready bytes options

has "$(k exec bytes -- cat /proc/1/environ | tr '\0' ' ')" $'WORD=gr\xfcn'
is "$(k exec bytes -- printenv WORD)" $'gr\xfcn'
ok 'a variable that is not UTF-8'

is "$(inside 'echo $RUNS ${OUTSIDE-unset}')" '1 unset'
shows 'volumeName: Not found: "absent"' k create -f - << 'END'
apiVersion: v1
kind: Pod
metadata: {name: wrong}
spec: {containers: [{name: c, image: i, env: [{name: A, valueFrom: {fileKeyRef: {volumeName: absent, path: p, key: k}}}]}]}
END
ok "a variable comes from a file in the volume, and never from one outside it"
