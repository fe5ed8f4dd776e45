#!/usr/bin/env bash
# A container, and an exec and a hook in it, get what containerd with runc gives them.
# The table is the output of container_facts.ash under containerd 1.6 and runc 1.1 through the CRI, with containerd 2's defaults
# for low ports and ping, and the core limit of its unit. A row has one value for all, or one each for root, user and restricted.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
table='
Umask | 0022
Uid | 0 0 0 0 | 1234 1234 1234 1234 | 1234 1234 1234 1234
Gid | 0 0 0 0 | 0 0 0 0 | 2345 2345 2345 2345
Groups | 0 | 0 | 7 2345
SigBlk | 0000000000000000
CapInh | 0000000000000000
CapPrm | 00000000a80425fb | 0000000000000000 | 0000000000000000
CapEff | 00000000a80425fb | 0000000000000000 | 0000000000000000
CapBnd | 00000000a80425fb | 00000000a80425fb | 0000000000000000
CapAmb | 0000000000000000
NoNewPrivs | 0 | 0 | 1
Seccomp | 0 | 2 | 2
oom_score_adj | 1000
cwd | /
env | HOME=/root HOSTNAME PATH | HOME=/ HOSTNAME PATH | HOME=/ HOSTNAME PATH
stdout | fifo 0 600 | fifo 1234 600 | fifo 1234 600
stderr | fifo 0 600 | fifo 1234 600 | fifo 1234 600
descriptors | 0 1 2 3
root | 0:0 755
dev | fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero
/dev/null | 0:0 666 1,3
/dev/zero | 0:0 666 1,5
/dev/full | 0:0 666 1,7
/dev/tty | 0:0 666 5,0
/dev/random | 0:0 666 1,8
/dev/urandom | 0:0 666 1,9
/dev/ptmx | 0:0 666 5,2
/dev/shm | 0:0 1777 0,0
/dev/mqueue | 0:0 1777 0,0
mount /proc | rw nosuid nodev noexec
mount /proc/sys | ro nosuid nodev noexec
mount /proc/bus | ro nosuid nodev noexec
mount /dev | rw nosuid
mount /dev/pts | rw nosuid noexec
mount /dev/mqueue | rw nosuid nodev noexec
mount /dev/shm | rw nosuid nodev noexec
mount /sys | ro nosuid nodev noexec
mount /sys/firmware | ro
mount /etc/hostname | rw | rw | ro
mount /etc/resolv.conf | rw | rw | ro
cgroups | ro
shm | 65536
masked | 1,3 1,3
ip_unprivileged_port_start | 0
ping_group_range | 0 2147483647
ulimit -c | hard
ulimit -n | hard
ulimit -u | hard
unshare | allowed | refused | refused
'
k create configmap facts --from-file=facts="$(dirname "${BASH_SOURCE[0]}")/container_facts.ash" > /dev/null
pod() { # NAME POD-CONTEXT CONTAINER-CONTEXT
  k apply -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {$2}
  volumes: [{name: facts, configMap: {name: facts}}, {name: out, emptyDir: {}}]
  containers:
  - name: main
    image: busybox:1.36
    securityContext: {$3}
    command: [sh, -c, ". /facts/facts; echo done; exec sleep 3600"]
    lifecycle: {postStart: {exec: {command: [sh, -c, "sh /facts/facts | cat > /out/hook"]}}}
    volumeMounts: [{name: facts, mountPath: /facts}, {name: out, mountPath: /out}]
END
}
user='runAsUser: 1234, seccompProfile: {type: RuntimeDefault}'
pod root '' ''
pod user "$user" ''
pod restricted "$user, runAsGroup: 2345, supplementalGroups: [7]" \
  'allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}'
k wait --for=condition=Ready pods --all --timeout=60s > /dev/null
column=1
for name in root user restricted; do
  column=$((column + 1))
  expected=$(awk -F ' [|] ' -v column=$column 'NF { print $1 ": " (NF > 2 ? $column : $2) }' <<< "$table")
  eventually 30 shows 'done' k logs $name
  diff <(echo "$expected") <(k logs $name | grep -vx 'done') || die "the container of $name"
  diff <(echo "$expected") <(k exec $name -- sh /facts/facts) || die "an exec in $name"
  # The hook's shell has put a pipe of its own, and variables, in between.
  own='^(env|stdout):'
  diff <(grep -vE "$own" <<< "$expected") <(k exec $name -- grep -vE "$own" /out/hook) || die "the hook of $name"
  ok "$name: container, exec and hook"
done
