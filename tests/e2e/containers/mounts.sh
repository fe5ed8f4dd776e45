#!/usr/bin/env bash
# Volumes are mounted at any path, in any order.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
k create configmap files --from-literal=colour=green --from-literal=start=$'#!/bin/missing\n' > /dev/null
k create secret generic word --from-literal=WORD=$'gr\xfcn' > /dev/null
volumes='volumes: [{name: files, configMap: {name: files, defaultMode: 0755}}, {name: word, secret: {secretName: word}},
  {name: scratch, emptyDir: {}}, {name: zero, hostPath: {path: /dev/zero}}]'
pod mounts "$idle"', volumeMounts: [
    {name: word, mountPath: /a/b/secret}, {name: files, mountPath: /a/b/one, subPath: colour}, {name: files, mountPath: a/b/},
    {name: scratch, mountPath: /a, readOnly: true}, {name: files, mountPath: "/x/../odd ,:\\name", subPath: .},
    {name: zero, mountPath: /dev/random}]' "$volumes"
pod own-dev "$idle"', volumeMounts: [{name: scratch, mountPath: /dev}, {name: files, mountPath: /dev/files}]' "$volumes"
ready mounts own-dev

is "$(k exec mounts -- cat /a/b/colour /a/b/one '/odd ,:\name/colour' /a/b/secret/WORD)" $'greengreengreengr\xfcn'
shows 'Read-only file system' k exec mounts -- touch /a/new
is "$(k exec mounts -- stat -c %t,%T /dev/random)" 1,5
is "$(k exec own-dev -- ls /dev /dev/files | xargs)" '/dev: files termination-log /dev/files: colour start'
ok 'volumes in read-only volumes, in any order, and over /dev'
