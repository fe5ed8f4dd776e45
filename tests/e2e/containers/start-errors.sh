#!/usr/bin/env bash
# A container that cannot start says why.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
k create configmap files --from-literal=colour=green --from-literal=start=$'#!/bin/missing\n' > /dev/null
spec='restartPolicy: Never, volumes: [{name: files, configMap: {name: files, defaultMode: 0755}}]'
pod interpreter 'command: [/app/start], volumeMounts: [{name: files, mountPath: /app}]' "$spec"
pod file-on-directory "$idle"', volumeMounts: [{name: files, mountPath: /etc, subPath: colour}]' "$spec"
pod late-profile "$idle"', securityContext: {seccompProfile: {type: Localhost, localhostProfile: absent.json}}' "$spec"
pod unused-volume "$idle" 'volumes: [{name: tls, secret: {secretName: absent}}]'
eventually 30 shows 'exec /app/start: no such file or directory (its interpreter "/bin/missing"' k logs interpreter
eventually 30 shows 'cannot mount a volume at "/etc": the volume or its subPath is a file' k describe pod file-on-directory
watch_shows 30 sha256: k get pod file-on-directory -o 'jsonpath={.status.containerStatuses[0].imageID}'
watch_gives 30 'Pending CreateContainerError' k get pod late-profile -o 'jsonpath={.status.phase} {.status.containerStatuses[0].state.waiting.reason}'
ok 'starts that fail say why'

k wait --for=condition=Ready pod/unused-volume --timeout=30s
k patch pod unused-volume --subresource=ephemeralcontainers --patch '{"spec": {"ephemeralContainers": [
  {"name": "debug", "image": "busybox:1.36", "command": ["cat", "/tls/key"], "volumeMounts": [{"name": "tls", "mountPath": "/tls"}]}]}}'
watch_shows 30 'secret "absent" not found' k get pod unused-volume -o 'jsonpath={.status.ephemeralContainerStatuses[0].state.waiting.message}'
ok 'a missing volume holds back only a container that mounts it'
