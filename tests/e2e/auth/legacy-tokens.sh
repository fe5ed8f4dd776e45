#!/usr/bin/env bash
# With legacy-token-secrets, service accounts have tokens in Secrets, as before Kubernetes 1.24.
# seconds: 5
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --images "$IMAGES/pause.tar" --server-config 'legacy-token-secrets: true'
NS=default

k create deployment web --image=pause:3.9
k rollout status deployment web --timeout=90s
has "$(k describe pods)" 'SecretName:  default-token-'
ok "a pod mounts its account's token Secret"
