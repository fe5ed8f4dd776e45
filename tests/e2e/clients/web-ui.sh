#!/usr/bin/env bash
# The web UI in Chromium: through `caravel ui` as the administrator, and at the API's port with a token and with OIDC.
# seconds: 90
# long: 170
# tags: own-lab heavy
# Chromium aborts its requests whenever an interface changes, as when another lab starts, so it gets a network of its own.
if [[ -z ${IN_NAMESPACE:-} ]]; then
  "$(dirname "${BASH_SOURCE[0]}")/../../../ui/install" || exit
  IN_NAMESPACE=1 exec unshare --net bash "$0"
fi
ip link set lo up || exit
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
ui=$here/../../../ui dir=$(mktemp -d) started=()
echo '{"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration"}' > "$dir/authentication.yaml"
own_lab --server-config "authentication-config: $dir/authentication.yaml" --server-config 'ui-oidc-prompt-consent: true'
clean() { # EXIT-STATUS
  kill "${started[@]}" 2> /dev/null || true
  leave_own_lab "$1"
  rm -rf "$dir"
}
trap 'clean $?' EXIT

kubectl create -f "$ui/tests/browser/objects.yaml" -f "$ui/tests/browser/market.yaml" > /dev/null
if is_long_run; then kubectl create -f "$ui/tests/browser/overview.yaml" > /dev/null; fi
kubectl create namespace many > /dev/null
for i in {1..260}; do echo "{\"apiVersion\": \"v1\", \"kind\": \"ConfigMap\", \"metadata\": {\"name\": \"c-$i\"}}"; done |
  kubectl --namespace many create --validate=false -f - > /dev/null
kubectl wait --for=condition=Established crd/sails.example.com --timeout=60s > /dev/null
kubectl create -f "$ui/tests/browser/sail.yaml" > /dev/null
kubectl wait --for=condition=Ready pod/page pod/loose --timeout=120s > /dev/null

# The lab's gateway is an address of this machine that both the browser and the server reach.
ISSUER=https://$(lab exec server-1 -- ip -4 route show default | awk '{print $3}'):18543
SERVER=$(kubectl config view --minify --output 'jsonpath={.clusters[0].cluster.server}')
python3 "$here/../support/oidc_provider.py" init "$dir/provider" "$ISSUER"
echo 40 > "$dir/provider/lifetime"
python3 "$here/../support/oidc_provider.py" serve "$dir/provider" > "$dir/provider.log" 2>&1 &
started+=($!)
# A second provider, which is down.
down='{"issuer": {"url": "https://127.0.0.1:9", "audiences": ["a"]}, "claimMappings": {"username": {"claim": "sub", "prefix": "a:"}}}'
sed -i "s|\"jwt\": \[|&$down,|" "$dir/provider/authentication.yaml"
mv "$dir/provider/authentication.yaml" "$dir/authentication.yaml"

# First, since it deletes its crashing pods.
if is_long_run; then CARAVEL=$CARAVEL "$ui/test" overview; fi

# shellcheck disable=SC2016 # for that script
printf '#!/bin/sh\necho "$1" > "$0.link"\n' > "$dir/browser"
chmod +x "$dir/browser"
BROWSER=$dir/browser "$CARAVEL" ui > "$dir/printed" 2> "$dir/ui.log" &
started+=($!)
eventually 60 grep -q ticket= "$dir/browser.link"
LINK=$(< "$dir/browser.link")
KEY_LINK=$(< "$dir/printed")
export LINK KEY_LINK SERVER ISSUER CARAVEL
"$ui/test" sign-in
if is_long_run; then "$ui/test" logs; fi
"$ui/test" pages

status() { curl -sS --noproxy '*' --path-as-is --output /dev/null --write-out '%{http_code}' "${LINK%%/ui/*}$1" "${@:2}"; }
is "$(status /api/v1/secrets --header "Authorization: Bearer $(sed 's/.*key=//' "$dir/printed")")" 200
is "$(status /api/v1/secrets)" 401
is "$(status /ui/../api/v1/secrets)" 401
is "$(status /ui/ticket --request POST --header "Authorization: Bearer ${LINK##*=}")" 401 "a ticket is used once"
ok "caravel ui relays only requests with its key"

cp "$KUBECONFIG" "$dir/admin.yaml"
token() { kubectl --kubeconfig "$dir/admin.yaml" config set-credentials viewer --token "$1" > /dev/null; }
token "$(kubectl create token viewer)"
kubectl --kubeconfig "$dir/admin.yaml" config set-context --current --user viewer > /dev/null
"$CARAVEL" ui --no-browser --kubeconfig "$dir/admin.yaml" > "$dir/second" 2> "$dir/ui.log" &
started+=($!)
eventually 60 grep -q key= "$dir/second"
LINK=$(< "$dir/second")
pods() { status /api/v1/namespaces/default/pods --header "Authorization: Bearer ${LINK##*=}"; }
is "$(pods)" 200
kubectl delete serviceaccount viewer > /dev/null
eventually 60 shows 503 pods
kubectl create serviceaccount viewer > /dev/null
token "$(kubectl create token viewer)"
is "$(pods)" 200
ok "caravel ui reads its kubeconfig again when the cluster refuses it"
