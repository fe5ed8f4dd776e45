#!/usr/bin/env bash
# Mounts propagate between the containers of a pod as their mountPropagation says.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k apply -f - << 'END'
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: v, emptyDir: {}}]
  containers:
  - {name: private, image: "busybox:1.36", command: [httpd, -f, -p, "8080", -h, /etc], volumeMounts: [{name: v, mountPath: /v}]}
  - name: follower
    image: busybox:1.36
    command: [sleep, "600"]
    volumeMounts: [{name: v, mountPath: /v, mountPropagation: HostToContainer}]
  - name: maker
    image: busybox:1.36
    command: [sleep, "600"]
    securityContext: {privileged: true}
    volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}]
END
k wait pods --all --for=condition=Ready --timeout=90s
inside() { k exec web -c "$1" -- sh -c "$2"; }

inside maker 'mkdir /v/later && mount -t tmpfs later /v/later'
inside follower 'grep -q /v/later /proc/mounts'
inside private '! grep /v/later /proc/mounts'
inside maker 'umount /v/later'
ok "a later mount reaches only the containers that ask for it"
