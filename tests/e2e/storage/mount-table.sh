#!/usr/bin/env bash
# A pod renames the directory behind a subPath mount, and so changes the node's mount table.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"

pod renamer "$idle, volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /part, subPath: a}]" \
  'nodeName: node-1, volumes: [{name: v, emptyDir: {}}]'
ready renamer
k exec renamer -- sh -c 'mv /whole/a "/whole/$(printf "\377")"'
pod bystander "$idle" 'nodeName: node-1'
ready bystander
k exec bystander -- true
k delete pod renamer bystander --timeout=60s > /dev/null
ok "a pod that puts bytes other than UTF-8 into the node's mount table stops no other"
