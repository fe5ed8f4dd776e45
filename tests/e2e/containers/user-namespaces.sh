#!/usr/bin/env bash
# Pods with hostUsers: false.
# seconds: 25
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work; variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/containers/isolation.bash
source "$(dirname "${BASH_SOURCE[0]}")/isolation.bash"

pod root "hostUsers: false, $volumes, securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: '1'}]}" \
  "$mounts, workingDir: /new, securityContext: {capabilities: {add: [SYS_ADMIN, NET_ADMIN]}}"
pod user 'hostUsers: false, shareProcessNamespace: true, securityContext: {runAsUser: 1000, fsGroup: 2000, seccompProfile: {type: RuntimeDefault}}' \
  'stdin: true, tty: true, securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}, readinessProbe: {exec: {command: [id]}}'
pod privileged 'hostUsers: false' 'securityContext: {privileged: true}'
pod high 'hostUsers: false, securityContext: {runAsUser: 70000}' ''
ready root user privileged
(($(first_id root) >= 65536 && $(first_id user) >= 65536 && $(first_id root) != $(first_id user))) || die 'the pods share IDs'
gives '0 0 0 0 hidden 1' inside root \
  'touch /host/made /new/file /bin/new /dev/shm/new; echo $(id -u) $(stat -c %u /bin/sh /host/made /proc/1) $(cat /key/key) $(cat /proc/sys/kernel/shm_rmid_forced)'
gives 0 on node-1 'stat -c %u /var/lib/kubelet/shared/made'
inside root 'ip link set eth0 mtu 1300 && mount -t tmpfs none /new && ! mount -o remount,bind,rw /key 2> /dev/null && ! mknod /disk b 8 0 2> /dev/null'
gives '1000 0 2000 65535' inside user 'echo x > /dev/stderr; echo $(id -u) $(id -G) $(stat -c %u /proc/1/status | sed s/65534/65535/)' 2> /dev/null
has "$(terminal user)" /dev/pts/
gives 65534 inside privileged 'stat -c %u $(find /dev -type b) | sort -u'
eventually 30 shows 'user or group 70000 is above 65535' said high
pod tracer 'shareProcessNamespace: true' 'securityContext: {capabilities: {add: [SYS_PTRACE, DAC_READ_SEARCH]}}'; ready tracer
gives '' inside tracer 'ls /proc/1/root/../.. && cat /proc/1/environ && cmp /proc/1/net/route /proc/self/net/route'
ok "a pod with hostUsers: false is root of its own namespaces only, and its files keep their owners"

kubectl delete pod high privileged --now > /dev/null
lab kill node-1; lab start node-1
pod later 'hostUsers: false' ''; ready later
is "$(for name in root user later; do first_id "$name"; done | sort -u | wc -l)" 3 'ranges of IDs'
survive root
ok "user namespaces survive a killed daemon and a reboot, and leave nothing"
