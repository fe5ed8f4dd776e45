#!/usr/bin/env bash
# User namespaces, external OCI runtimes, and the mount table. AppArmor and huge pages need `make vm`.
# seconds: 40
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work; variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/plugins.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/plugins.bash"
own_lab --nodes 1
first_id() { inside "$1" 'read -r _ first _ < /proc/self/uid_map; echo $first'; }
said() { kubectl get events --field-selector "involvedObject.name=$1"; kubectl get pod "$1" --output json; }
terminal() { script -qec "kubectl exec -it $1 --container main -- sh -c 'tty; echo > /dev/stdout'" /dev/null < /dev/null; }
kubectl create secret generic key --from-literal=key=hidden > /dev/null
on node-1 'mkdir -m 700 /var/lib/kubelet/shared'
volumes='volumes: [{name: key, secret: {secretName: key, defaultMode: 0400}}, {name: host, hostPath: {path: /var/lib/kubelet/shared}}]'
mounts='volumeMounts: [{name: key, mountPath: /key}, {name: host, mountPath: /host}]'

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

handler() { on node-1 "mkdir -p /etc/caravel/runtimes && cd /etc/caravel/runtimes && cat > $1 && chmod +x $1"; }
handler broken <<< $'#!/bin/sh\nexit 3'
handler crun << END
#!/bin/sh
echo "\$*" >> $work/calls
exec $(realpath "$(dirname "${BASH_SOURCE[0]}")")/../support/crun-handler "\$@"
END
on node-1 'ln -s /usr/sbin/runc /etc/caravel/runtimes/'
for handler in crun runc broken runsc; do
  kubectl create -f - > /dev/null <<< "apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: $handler}
handler: $handler"
done
pod crun "runtimeClassName: crun, $volumes" "$mounts, resources: {limits: {memory: 64Mi}}, readinessProbe: {exec: {command: [id]}}"
pod both "runtimeClassName: crun, hostUsers: false, $volumes" "$mounts"
pod runc "runtimeClassName: runc, hostUsers: false, $volumes" "$mounts"
pod broken 'runtimeClassName: broken' ''
pod absent 'runtimeClassName: runsc' ''
kubectl run once --image=busybox:1.36 --restart=Never --overrides='{"spec": {"runtimeClassName": "crun"}}' -- sh -c 'echo out; exit 7' > /dev/null
ready crun both runc
gives 'hidden 67108864' inside crun 'echo $(cat /key/key) $(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2> /dev/null)'
for name in both runc; do gives 'hidden' inside "$name" 'cat /key/key'; done
(($(first_id both) >= 65536)) || die 'crun ran the pod with the users of the node'
gives typed kubectl exec --stdin crun -- cat <<< typed
has "$(terminal crun)" /dev/pts/
eventually 30 gives 7 field pod/once '{.status.containerStatuses[0].state.terminated.exitCode}'
gives out kubectl logs once
eventually 30 shows 'OCI runtime /etc/caravel/runtimes/broken: exit status: 3' said broken
eventually 30 shows 'no runtime for "runsc" is configured' said absent
kubectl delete pod broken absent high once privileged --now > /dev/null
for verb in ' create --bundle' ' start ' ' exec --detach' ' delete --force'; do (($(calls "$verb") > 0)) || die "crun got no$verb"; done
ok "a RuntimeClass names an external runtime"

pod renamer 'volumes: [{name: v, emptyDir: {}}]' 'volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /part, subPath: a}]'
ready renamer
inside renamer 'mv /whole/a "/whole/$(printf "\377")"'
pod bystander 'restartPolicy: Always' ''; ready bystander
inside bystander true
kubectl delete pod renamer bystander --timeout=60s > /dev/null
ok "a pod that puts bytes other than UTF-8 into the node's mount table stops no other"

lab kill node-1; lab start node-1
pod later 'hostUsers: false' ''; ready later
is "$(for name in root user both later; do first_id "$name"; done | sort -u | wc -l)" 4 'ranges of IDs'
lab reboot node-1
for name in root crun both; do eventually 90 gives hidden inside "$name" 'test -O /host/made && cat /key/key'; done
kubectl delete pods --all --timeout=60s > /dev/null
gives '' on node-1 'find /run/caravel/id-ranges /run/caravel/containers /run/caravel/sandboxes -mindepth 1'
ok "both survive a killed daemon and a reboot, and leave nothing"
