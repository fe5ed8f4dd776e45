#!/usr/bin/env bash
# A container that cannot start says why.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
k create configmap files --from-literal=colour=green --from-literal=start=$'#!/bin/missing\n' > /dev/null
spec='restartPolicy: Never, volumes: [{name: files, configMap: {name: files, defaultMode: 0755}}]'
pod interpreter 'command: [/app/start], volumeMounts: [{name: files, mountPath: /app}]' "$spec"
pod file-on-directory "$idle"', volumeMounts: [{name: files, mountPath: /etc, subPath: colour}]' "$spec"
eventually 30 shows 'exec /app/start: no such file or directory (its interpreter "/bin/missing"' k logs interpreter
eventually 30 shows 'cannot mount a volume at "/etc": the volume or its subPath is a file' k describe pod file-on-directory
ok 'starts that fail say why'
