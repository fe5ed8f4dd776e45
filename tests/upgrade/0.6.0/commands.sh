#!/usr/bin/env bash
# The commands of 0.5.0, and some that a user of this release types as well.
# shellcheck source=tests/upgrade/0.5.0/commands.sh
source "${BASH_SOURCE[0]%/*}/../0.5.0/commands.sh"

shows 640:adm stat --format %a:%G /etc/caravel/kubeconfig.yaml
shows example://node-1 kubectl get node node-1 --output 'jsonpath={.spec.providerID}'
shows 'kubeadm join' "$CARAVEL" token create --kubeadm
