#!/usr/bin/env bash
# A resource that an administrator adds to a node's status.
# seconds: 5
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default

kubectl patch node node-1 --subresource=status -p '{"status": {"capacity": {"example.com/dongle": "4"}}}' > /dev/null
pod app "$idle, resources: {limits: {cpu: 500m, example.com/dongle: 1}}"
ready app
ok 'a resource that is added to the capacity can be requested'
