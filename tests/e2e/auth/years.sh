#!/usr/bin/env bash
# Eleven years pass for a running server and node, and for a node that is off. Only the daemons' clocks move.
# seconds: 10
# long: 35
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
faketime=$(compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1') || skip "needs libfaketime"
[[ $(ldd "$CARAVEL" 2>&1) == *libc.so* ]] || skip "needs a dynamically linked program"
own_lab --nodes 2
clock() { echo "$1" > "$work/next" && mv "$work/next" "$work/offset"; }
shifted() {
  LD_PRELOAD=$faketime FAKETIME_TIMESTAMP_FILE=$work/offset FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 "$@"
}
runs_pod() { # NODE NAME
  kubectl run "$2" --image=busybox:1.36 --overrides "{\"spec\": {\"nodeName\": \"$1\"}}" -- sh -c 'echo hello; exec sleep 3600' > /dev/null
  eventually 90 gives hello kubectl logs "$2"
}
reported() { kubectl get node "$1" --output 'jsonpath={.metadata.annotations.caravel\.io/certificate-expiry}'; }
address() { kubectl get node "$1" --output 'jsonpath={.status.addresses[0].address}'; }
container() { kubectl get pod steady --output 'jsonpath={..containerID}'; }
one=$LAB/hosts/node-1 two=$LAB/hosts/node-2 server=${CARAVEL_SERVERS#https://}
later=$((EPOCHSECONDS + 4000 * 86400))

clock +0
for host in server-1 node-1; do
  lab stop $host
  shifted lab start $host
done
lab reboot node-2 --no-start
cp "$two/lib/node/tls/identity.json" "$work/first-identity"
eventually 60 kubectl get nodes
runs_pod node-1 steady
before=$(container)

clock +4000d
eventually 30 shows "is 4000 days ahead of this machine" "$CARAVEL" doctor
is_valid_then() { # ADDRESS
  sed "s|server: .*|server: $CARAVEL_SERVERS|" "$LAB/hosts/server-1/etc/kubeconfig.yaml" > "$KUBECONFIG"
  kubectl config view --raw --minify --output 'jsonpath={..certificate-authority-data}' | base64 -d > "$work/ca"
  shows 'Verification: OK' openssl s_client -brief -connect "$1" -CAfile "$work/ca" -attime "$later" < /dev/null
}
eventually 60 is_valid_then "$server"
eventually 60 is_valid_then "${server%:*}:2380"
eventually 90 is_valid_then "$(address node-1):10250"
eventually 60 gives "$(< "$work/ca")" kubectl exec steady -- cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
is "$(container)" "$before"
ok "running daemons renew their certificates, the kubeconfig and the CA"
end_of_main_path

lab start node-2
runs_pod node-2 returned
grep -q 'node=node-2 renews=true expired=true' "$LAB/logs/server-1.log"
eventually 60 shows 'the clock of node node-2 is 4000 days behind' "$CARAVEL" doctor
ok "a node returns by its expired certificate, although its clock is years behind"

has_reported() { (($(reported node-2) > later)); }
eventually 60 has_reported
lab stop node-2
cp "$work/first-identity" "$two/lib/node/tls/identity.json"
shifted lab start node-2
eventually 60 shows 'node-2 are not renewed: its certificate has expired, and the Node has used a newer one' "$CARAVEL" doctor
cmp "$work/first-identity" "$two/lib/node/tls/identity.json"
lab stop node-2
"$CARAVEL" token create --ttl-hours 0 2> /dev/null | grep -o 'K10[^ ]*' | sed -n 1p > "$two/etc/join-token"
shifted lab start node-2
runs_pod node-2 rejoined
ok "an older expired certificate is refused, and the node then uses a token"

own=$(address node-1)
lab reboot node-2 --no-start
sed -i 's/^node-name: .*/node-name: node-1/' "$two/etc/config.yaml"
cp "$one/lib/node/tls/identity.json" "$two/lib/node/tls/"
shifted lab start node-2
eventually 60 shows 'another machine has a copy of its identity' "$CARAVEL" doctor
eventually 60 grep -q "is a clone of the node at $own" "$LAB/logs/node-2.log"
is "$(address node-1) $(container)" "$own $before"
ok "a clone does not take a running node's name"
