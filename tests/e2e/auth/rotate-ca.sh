#!/usr/bin/env bash
# The CA is rotated under load, while a server and a node are down for part of it. Afterwards the old CA is refused everywhere.
# seconds: 60
# tags: own-lab sensitive
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 2 --server-config 'election-timeout: 1000'
on() { lab exec "$1" -- "${@:2}"; } # HOST COMMAND...
IFS=, read -ra urls <<< "$CARAVEL_SERVERS"
fresh() { on server-1 cat /etc/caravel/kubeconfig.yaml | sed "s|server: .*|server: ${urls[0]}|" > "$1"; }
field() { kubectl --kubeconfig "$1" config view --raw --minify --output "jsonpath={..$2}" | base64 -d; }
ca() { "$CARAVEL" certificate ca --output json | python3 -c 'import json, sys
s = json.load(sys.stdin)
print(*sorted(f"""{it["name"]}={it["state"]}""" for it in s["servers"] + s["nodes"] if it["state"] != "Current"), end=".")'; }
behind() { [[ $(ca) == "$1." ]] || { ca; return 1; }; }
refuses() { ! "$CARAVEL" certificate rotate-ca --wait 0 "${@:2}" > "$work/said" 2>&1 && has "$(< "$work/said")" "$1"; }
step() { # WHAT-A-REPEAT-SAYS FLAGS...
  "$CARAVEL" certificate rotate-ca "${@:2}" > "$work/said" 2>&1 || has "$(< "$work/said")" "$1"
}
old=$work/old.yaml
fresh "$old"
export KUBECONFIG=$old
for part in certificate-authority client-certificate client-key; do field "$old" "$part-data" > "$work/$part"; done
as_old=(--cacert "$work/certificate-authority" --cert "$work/client-certificate" --key "$work/client-key")

for node in node-1 node-2; do
  kubectl run "on-$node" --image=busybox:1.36 --overrides "{\"spec\": {\"nodeName\": \"$node\"}}" -- sh -c 'echo hello; exec sleep 3600' > /dev/null
done
kubectl create role writer --verb=get,patch --resource=configmaps > /dev/null
kubectl create rolebinding writer --role=writer --serviceaccount=default:default > /dev/null
kubectl create configmap counter > /dev/null
kubectl wait --for=condition=Ready pods --all --timeout=120s > /dev/null
containers() { kubectl get pods --output 'jsonpath={.items[*].status.containerStatuses[*].containerID}'; }
before=$(containers)
balancer=$(on node-1 cat /run/caravel/balancer.pid)
account=/var/run/secrets/kubernetes.io/serviceaccount
token=$(kubectl exec on-node-1 -- cat $account/token)
touch "$work/loading"

# A client with a pod's token that, like client-go, never reloads its CA. It writes through a follower, on a new connection each time.
eventually 30 "$CARAVEL" member transfer-leadership server-2
eventually 60 kubectl label configmap counter follows=server-2 --overwrite
(
  for ((n = 0; ; n++)); do
    [[ -e $work/loading ]] || exit 0
    curl -sS --max-time 60 --output /dev/null --write-out '%{http_code}\n' --cacert "$work/certificate-authority" --oauth2-bearer "$token" \
      -X PATCH -H 'Content-Type: application/merge-patch+json' --data "{\"data\": {\"n\": \"$n\"}}" \
      "${urls[0]}/api/v1/namespaces/default/configmaps/counter" >> "$work/codes" 2>&1 || true
    [[ $(tail -n 1 "$work/codes") == 200 ]] && pause=0.1 || pause=2
    read -rt "$pause" <> <(:) || true
  done
) 2> /dev/null &
load=$!

eventually 30 refuses 'no CA rotation' --finish
lab kill node-2
lab pause server-3
eventually 30 refuses 'unreachable: server-3'
lab resume server-3
eventually 60 behind ''
eventually 30 step 'is in progress' --wait 0
lab kill server-3
eventually 30 refuses 'in progress'
eventually 90 behind 'node-2=OldCertificates server-3=Unreachable'
eventually 30 refuses 'unreachable: server-3' --finish --force
lab start server-3
eventually 90 behind 'node-2=OldCertificates'
eventually 30 refuses 'new CA yet: node-2' --finish
eventually 60 kubectl exec on-node-1 -- true
lab start node-2
eventually 90 behind ''
eventually 30 refuses 'your own certificate' --finish
ok "the old CA stays until every server, every node and the caller can do without it"

# Connections of the old CA that are open when it is dropped: a watch and an exec session.
eventually 60 kubectl exec on-node-2 -- true
curl -sN "${as_old[@]}" "${urls[2]}/api/v1/namespaces?watch=1" > "$work/watch" 2>&1 &
watch=$!
kubectl exec on-node-2 -- sh -c 'echo open; exec sleep 600' > "$work/session" 2>&1 &
session=$!
peer=${urls[1]#https://}
peer=${peer%:*}:2380
eventually 60 grep -q ADDED "$work/watch"
eventually 60 grep -q open "$work/session"

export KUBECONFIG=$work/new.yaml
renewed() { fresh "$KUBECONFIG" && (($(field "$KUBECONFIG" certificate-authority-data | grep -c BEGIN) == $1)); }
eventually 30 renewed 2
eventually 180 step 'no CA rotation' --finish
eventually 90 behind ''
exited() { [[ ! -e /proc/$1/fd/1 ]]; }
eventually 30 exited $watch
eventually 30 exited $session
for url in "${urls[@]}"; do
  is "$(curl -s "${as_old[@]}" --output /dev/null --write-out '%{http_code}' "$url/api/v1/nodes")" 401 "the old certificate at $url"
done
node=$(kubectl get node node-1 --output 'jsonpath={.status.addresses[0].address}')
eventually 60 kubectl logs on-node-1
for address in "$peer" "$node:10250"; do
  eventually 30 shows 'unknown ca' curl -sS "${as_old[@]}" --tls-max 1.2 --insecure "https://$address/pods"
done
ok "certificates of the old CA are refused by servers, peers and nodes, and their open connections are closed"

rm "$work/loading"
wait $load
# On a starved machine the quorum may stall for a moment, whatever the CA does.
is "$(grep -v '^50[34]$' "$work/codes" | sort -u)" 200 'responses to the client that never reloads its CA'
stalls=$(grep -c '^50' "$work/codes" || true)
((stalls < 3)) || die "$stalls writes failed"
ok "$(wc -l < "$work/codes") writes with a pod's token and the old CA, of which $stalls failed"

eventually 30 renewed 1
field "$KUBECONFIG" certificate-authority-data > "$work/new-ca"
! cmp -s "$work/new-ca" "$work/certificate-authority" || die "the CA is the same"
is_new() { [[ $("$@") == "$(< "$work/new-ca")" ]]; }
eventually 60 is_new kubectl get configmap kube-root-ca.crt --output 'jsonpath={.data.ca\.crt}'
eventually 60 is_new kubectl -n kube-system get configmap extension-apiserver-authentication --output 'jsonpath={.data.client-ca-file}'
eventually 60 is_new kubectl get clustertrustbundles --output 'jsonpath={.items[*].spec.trustBundle}'
for node in node-1 node-2; do
  eventually 60 is_new kubectl exec "on-$node" -- cat $account/ca.crt
  is "$(kubectl logs "on-$node")" hello
done
is "$(containers)" "$before" containers
is "$(on node-1 cat /run/caravel/balancer.pid)" "$balancer" "the process that carries pods' connections to the API"
kubectl create service clusterip later --tcp=80 > /dev/null
eventually 60 kubectl exec on-node-1 -- nslookup later.default.svc.cluster.local
# A follower hands this to the leader as a front proxy.
for url in "${urls[@]}"; do eventually 60 kubectl --server "$url" get --raw /apis/metrics.k8s.io/v1beta1/nodes; done
ok "the same containers have the new CA, and logs, exec, DNS and the metrics API work"

# A server restarts on its stored CA, and a machine joins with the token that the first server keeps.
lab kill server-3
lab start server-3
lab stop node-2
on node-2 rm -r /var/lib/caravel/node/tls
on server-1 cat /etc/caravel/node-token | on node-2 tee /etc/caravel/join-token > /dev/null
kubectl annotate node node-2 caravel.io/trusted-cas- > /dev/null
lab start node-2
eventually 90 behind ''
eventually 60 kubectl exec on-node-2 -- true
ok "a server restarts, and a node joins, under the new CA"
