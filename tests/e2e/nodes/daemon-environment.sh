#!/usr/bin/env bash
# The daemon's umask, CPU affinity and mount propagation do not reach its containers.
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default
node() { lab exec node-1 -- "$@"; }

# The daemon starts as under a strict init system without shared mounts.
lab stop node-1 > /dev/null
node mount --make-rprivate /
one_cpu=$(sed -n 's/^Cpus_allowed_list:\s*\([0-9]*\).*/\1/p' /proc/self/status)
(umask 077 && taskset -c "$one_cpu" "$CARAVEL" lab start --dir "$LAB" node-1 > /dev/null)

k create -f - > /dev/null <<< '{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
  "spec": {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Mi"}}}}'
data='volumeMounts: [{name: data, mountPath: /data}]' claim='volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]'
pod app "$idle, $data, resources: {limits: {cpu: 500m}}" \
  "$claim, securityContext: {runAsUser: 1000, runAsGroup: 3000, supplementalGroups: [4000]}"
pod agent "$idle, securityContext: {privileged: true}, volumeMounts: [{name: plugin, mountPath: /plugin, mountPropagation: Bidirectional}]" \
  "nodeName: node-1, volumes: [{name: plugin, hostPath: {path: /var/lib/kubelet/plugins/$NS, type: DirectoryOrCreate}}]"
ready app agent

is "$(field node/node-1 .status.capacity.cpu)" "$(getconf _NPROCESSORS_ONLN)"
all_cpus=$(taskset -c 0-1023 grep Cpus_allowed_list /proc/self/status)
is "$(k exec app -- grep -h Cpus_allowed_list /proc/1/status /proc/self/status | sort -u)" "$all_cpus"
is "$(k exec app -- cat /var/run/secrets/kubernetes.io/serviceaccount/namespace)" "$NS"
k exec agent -- sh -c 'mkdir /plugin/volume && mount -t tmpfs volume /plugin/volume && touch /plugin/volume/file'
node test -e "/var/lib/kubelet/plugins/$NS/volume/file"
k exec agent -- umount /plugin/volume
ok "containers do not inherit the daemon's affinity and umask, and their mounts propagate"
