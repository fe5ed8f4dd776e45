#!/usr/bin/env bash
# Pods are kept apart from the machine and its users: kernel settings, files, volumes that are for reading, users.
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
k create configmap settings --from-literal=key=one > /dev/null
k apply -f - > /dev/null << 'END'
apiVersion: v1
kind: Pod
metadata: {name: tuned}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {sysctls: [{name: net.ipv4.tcp_keepalive_time, value: "77"}, {name: kernel.shm_rmid_forced, value: "1"}]}
  volumes: [{name: settings, configMap: {name: settings}}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    env: [{name: PASSWORD, value: secret}]
    volumeMounts: [{name: settings, mountPath: /settings}]
END
k wait --for=condition=Ready pod/tuned --timeout=60s > /dev/null
node=$(k get pod tuned -o jsonpath='{.spec.nodeName}')
of() { "$@" cat /proc/sys/net/ipv4/tcp_keepalive_time /proc/sys/kernel/shm_rmid_forced | xargs; }
is "$(of k exec tuned --)" '77 1' 'the settings in the pod'
lacks '77 ' of lab exec "$node" -- || die 'the setting reached the machine'
ok "safe kernel settings hold in the pod and nowhere else"

is "$(k exec tuned -- sh -c 'touch /settings/mine 2>&1 || true')" 'touch: /settings/mine: Read-only file system'
ok 'a configMap is for reading'

# Only cgroup v1 shows its rules.
if [[ -d /sys/fs/cgroup/devices ]]; then
  lacks 'c 5:1 ' k exec tuned -- cat /sys/fs/cgroup/devices/devices.list
  ok "a container may not open the machine's console"
fi

# find fails on the directories that it may not read, so /etc/passwd shows that it ran.
readable=$(lab exec "$node" -- setpriv --reuid=65534 --regid=65534 --clear-groups \
  find /var/lib/kubelet /run/caravel /var/lib/caravel/node /etc/passwd -type f -readable 2> /dev/null || true)
is "$readable" /etc/passwd 'what other users of the node can read'
ok "other users of a node read nothing of its pods"
k delete pods --all --now > /dev/null
