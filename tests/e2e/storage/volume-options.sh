#!/usr/bin/env bash
# Modes, owners and mount options of volumes.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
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
    command: [sh, -c, "cp /bin/busybox /work/true"]
    volumeMounts: [{name: work, mountPath: /work}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    volumeMounts: [{name: work, mountPath: /work, bindMountOptions: [noexec]}, {name: keys, mountPath: /keys}]
END
inside() { k exec options --container main -- sh -c "$1"; }
k wait --for=condition=Ready pod/options --timeout=60s > /dev/null
is "$(inside 'echo $(stat -c %a /work) $(stat -Lc %u /keys/a /keys/b)')" '750 7 8'
has "$(inside '/work/true 2>&1 || true')" 'Permission denied'
ok "volumes have the mode, owners and mount options that the pod asks for"

k create -f - > /dev/null << 'END'
{apiVersion: v1, kind: Pod, metadata: {name: over-proc}, spec: {restartPolicy: Never, volumes: [{name: fake, emptyDir: {}}],
  containers: [{name: main, image: 'busybox:1.36', command: ['true'], volumeMounts: [{name: fake, mountPath: /proc/sys}]}]}}
END
watch_gives 60 StartError k get pod over-proc --output 'jsonpath={.status.containerStatuses[0].state.terminated.reason}{"\n"}'
ok "a volume cannot be mounted into /proc"
