#!/usr/bin/env bash
# The commands of 0.4.0, and some that a user of this release types as well.
# shellcheck source=tests/upgrade/c5714c65/commands.sh
source "${BASH_SOURCE[0]%/*}/../c5714c65/commands.sh"

shows '"issuer":"https://issuer.example.com"' kubectl get --raw /.well-known/openid-configuration
shows 900m kubectl get node node-1 --output 'jsonpath={.status.allocatable.cpu}'
shows '"lines":' "$CARAVEL" logs --all-namespaces --selector app=nginx --since 2020-01-01 --output json
shows node-1 "$CARAVEL" doctor --what-if
