#!/usr/bin/env bash
# A machine that keeps running is revoked, and a machine of its name returns with a new token.
# seconds: 30
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 1 --nodes 1 --server-config 'server-token: static:0123456789abcdef'
host=$LAB/hosts/node-1
status() { curl -sk --noproxy '*' --max-time 10 -o /dev/null -w '%{http_code}' "$@" "${CARAVEL_SERVERS%%,*}/api"; }
pod_token() { # NAME
  kubectl run "$1" --image=busybox:1.36 -- sleep 3600 > /dev/null
  kubectl wait --for=condition=Ready "pod/$1" --timeout=60s > /dev/null
  kubectl exec "$1" -- cat /var/run/secrets/kubernetes.io/serviceaccount/token
}
old_credentials_get() { # STATUS
  for holder in node dns ingress; do gives "$1" status --cert "$work/$holder.pem"; done
  gives "$1" status --oauth2-bearer "$token"
}

token=$(pod_token before)
jq -r '.client_cert, .client_key' "$host/lib/node/tls/identity.json" > "$work/node.pem"
for service in dns ingress; do jq -r ".services.$service | .cert, .key" "$host/lib/node/tls/identity.json" > "$work/$service.pem"; done
kubectl delete node node-1 --wait=false > /dev/null
eventually 30 grep 'the Node node-1 was deleted' "$LAB/logs/node-1.log"
lab stop node-1
gives '' kubectl get node node-1 --ignore-not-found --output name
lab start node-1
eventually 30 api /api/v1/nodes/node-1
old_credentials_get 200
ok "a node that was only deleted returns when its daemon starts, and no sooner"

kubectl patch node node-1 -p '{"metadata": {"finalizers": ["example.com/stay"]}}' > /dev/null
"$CARAVEL" certificate revoke node-1
old_credentials_get 401
# A server stores its server-token at each start, and a node tries its certificate and its token.
for machine in node-1 server-1; do lab kill $machine; done
lab start server-1
eventually 60 api /readyz
: > "$LAB/logs/node-1.log"
lab start node-1
eventually 60 grep 'were revoked.*with its token' "$LAB/logs/node-1.log"
lacks static "$CARAVEL" token list
gives '' kubectl get nodes --output name
ok "a revoked machine can neither renew nor join"

"$CARAVEL" token create > "$host/etc/join-token"
lab kill node-1
lab start node-1
eventually 60 api /api/v1/nodes/node-1
gives 200 status --oauth2-bearer "$(pod_token after)"
old_credentials_get 401
ok "its name is used again, and its old credentials stay revoked"
