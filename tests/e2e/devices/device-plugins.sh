#!/usr/bin/env bash
# A small device plugin offers the devices a, b and c, and prefers the last that is free.
# seconds: 5
# long: 40
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work; variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/plugins.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/plugins.bash"
own_lab --nodes 1
plugin() {
  lab exec node-1 -- sh -c 'mkdir -p /var/run/cdi && cat > /var/run/cdi/widget.yaml' << END
cdiVersion: 0.6.0
kind: example.com/widget
devices:
- name: all
  containerEdits:
    env: [FROM_CDI=yes]
    deviceNodes: [{path: /dev/cdi, hostPath: /dev/full}]
    hooks: [{hookName: createContainer, path: /bin/sh, args: [sh, -c, 'cat > $work/hook']}]
END
  start_plugin devices node-1
}
counts() { field node/node-1 '{.status.capacity.example\.com/widget} {.status.allocatable.example\.com/widget}'; }
widgets() { inside "$1" 'echo $WIDGETS'; }
one='resources: {limits: {example.com/widget: 1}}'

plugin
watch_gives 60 '3 3' counts
pod first "initContainers: [{name: init, image: 'busybox:1.36', command: ['true'], $one}]" "$one"; ready first
gives 'c yes 1:5 1:7' inside first 'echo $WIDGETS $FROM_CDI $(stat -c %t:%T /dev/widget /dev/cdi)'
inside first 'test -f /driver/calls && ! touch /driver/new 2> /dev/null'
has "$(< "$work/hook")" '"bundle"'
is "$(calls 'prestart c')" 2
gives 'first main example.com/widget c' on node-1 "$PLUGINS pod-resources"
ok "a container gets its init container's device, with variables, mounts and CDI edits"
end_of_main_path

echo Unhealthy > "$work/fault.b"
watch_gives 30 '3 2' counts
lab kill node-1; lab start node-1
pod second 'restartPolicy: Always' "$one"; ready second
gives a widgets second
pod third 'restartPolicy: Always' "$one"
event FailedScheduling 'Insufficient example.com/widget'
kubectl delete pod first > /dev/null; ready third
gives c widgets third
ok "a device is given once, also after a restart of the daemon, and never while it is unhealthy"

kill_plugin node-1
watch_gives 30 '3 0' counts
event DevicePluginStopped example.com/widget
lab reboot node-1
event Failed 'cannot allocate example.com/widget: its device plugin is not registered'
plugin
eventually 90 gives a widgets second
eventually 90 gives c widgets third
ok "after a reboot, pods wait for the plugin and get the same devices"

health() { field pod/third '{..allocatedResourcesStatus[0].resources[0].resourceID} {..allocatedResourcesStatus[0].resources[0].health}'; }
watch_gives 30 'c Healthy' health
echo Unhealthy > "$work/fault.c"
watch_gives 30 'c Unhealthy' health
ok "a pod's status shows the health of its devices"
