#!/usr/bin/env bash
# With legacy-token-secrets, service accounts have tokens in Secrets, as before Kubernetes 1.24. A rotation of the key replaces
# those and the projected ones.
# seconds: 15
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

k apply -f - << 'END'
{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "holder"}, "spec": {
 "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"], "volumeMounts": [{"name": "own", "mountPath": "/own"}]}],
 "volumes": [{"name": "own", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]}}
END
k wait --for=condition=Ready pod/holder --timeout=90s
tokens() { k exec holder -- awk 1 /own/token /var/run/secrets/kubernetes.io/serviceaccount/token; }
codes() { # TOKENS
  while read -r token; do
    curl -sk --output /dev/null --write-out '%{http_code} ' --oauth2-bearer "$token" "$CARAVEL_SERVERS/api"
  done <<< "$1"
}
keys() { kubectl get --raw /openid/v1/jwks | grep -o '"kid"' | wc -l; }
rotate() { "$CARAVEL" certificate rotate-token-key "$@"; }
old=$(tokens)
replaced() { tokens | grep -cvFx "$old"; }
rotate
eventually 90 gives 2 replaced
new=$(tokens)
lab stop server-1
lab start server-1
eventually 60 gives 2 keys
is "$(codes "$old")$(codes "$new")" '200 200 200 200 '
shows 'less than an hour ago' rotate --finish
rotate --finish --force
eventually 30 gives 1 keys
is "$(codes "$old")$(codes "$new")" '401 401 200 200 '
ok "a running pod gets tokens of the new key, and the old ones work until the rotation is finished"
