#!/usr/bin/env bash
# External OCI runtimes, with and without user namespaces.
# seconds: 25
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work; variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/containers/isolation.bash
source "$(dirname "${BASH_SOURCE[0]}")/isolation.bash"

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
watch_gives 30 7 field pod/once '{.status.containerStatuses[0].state.terminated.exitCode}'
gives out kubectl logs once
eventually 30 shows 'OCI runtime /etc/caravel/runtimes/broken: exit status: 3' said broken
eventually 30 shows 'no runtime for "runsc" is configured' said absent
kubectl delete pod broken absent once --now > /dev/null
for verb in ' create --bundle' ' start ' ' exec --detach' ' delete --force'; do (($(calls "$verb") > 0)) || die "crun got no$verb"; done
ok "a RuntimeClass names an external runtime"

inside both 'touch /host/made'
lab kill node-1; lab start node-1
pod later 'hostUsers: false' ''; ready later
is "$(for name in both runc later; do first_id "$name"; done | sort -u | wc -l)" 3 'ranges of IDs'
survive crun both
ok "external runtimes survive a killed daemon and a reboot, and leave nothing"
