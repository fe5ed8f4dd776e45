#!/usr/bin/env bash
# An image is mounted as a volume.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"

pod p "$idle, volumeMounts: [{name: nginx, mountPath: /nginx}]" 'volumes: [{name: nginx, image: {reference: "nginx:1.23"}}]'
ready p
restart_node_of p
k exec p -- sh -c 'find /nginx -name nginx | grep -q . && ! touch /nginx/new'
ok "the image volume is read-only"
