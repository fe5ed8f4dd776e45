#!/usr/bin/env bash
# Three servers: any of them serves, the leader dies, members come and go, and a backup brings the cluster back.
# seconds: 25
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
other=$(mktemp -d)/lab
trap '"$CARAVEL" lab down --dir "$other" > /dev/null 2>&1; rm -rf "$(dirname "$other")"' EXIT
"$CARAVEL" lab up --isolated --dir "$other" --servers 3 --nodes 1 --images "$IMAGES/busybox.tar"
eval "$("$CARAVEL" lab env --dir "$other")"
own() { "$CARAVEL" lab "$1" --dir "$other" "${@:2}"; }
on() { own exec "$1" -- "${@:2}"; } # HOST COMMAND...
leader() {
  own status --output json | python3 -c 'import json,sys
print(next((h["name"] for h in json.load(sys.stdin)["hosts"] if h["leader"]), ""))'
}
address() { # HOST
  own status --output json | python3 -c 'import json,sys
print(next(h["address"] for h in json.load(sys.stdin)["hosts"] if h["name"] == sys.argv[1]))' "$1"
}
voters() {
  "$CARAVEL" member list --output json | python3 -c 'import json,sys
print(sum(m["role"] == "voter" for m in json.load(sys.stdin)["members"]))'
}
has_voters() { [[ $(voters) == "$1" ]]; }
leads() { local now; now=$(leader); [[ -n $now && $now != "$1" ]]; }
at() { kubectl --server "$1" --request-timeout=15s "${@:2}"; } # URL ...

IFS=, read -ra urls <<< "$CARAVEL_SERVERS"
is "${#urls[@]}" 3 servers
for n in 0 1 2; do
  at "${urls[n]}" create configmap "by-$n" --from-literal=from="${urls[n]}" > /dev/null
  for reader in "${urls[@]}"; do at "$reader" get configmap "by-$n" > /dev/null; done
done
ok "what one server wrote, every server reads"

maps=/api/v1/namespaces/default/configmaps
first=$(at "${urls[0]}" get --raw "$maps?limit=2")
token=$(python3 -c 'import json,sys; print(json.loads(sys.argv[1])["metadata"]["continue"])' "$first")
kubectl delete configmap by-2 > /dev/null
has "$(at "${urls[1]}" get --raw "$maps?limit=2&continue=$token")" '"name":"by-2"'
ok "a list that one server began, another goes on with, as it was then"

risen() {
  "$CARAVEL" member list --output json | python3 -c 'import json,sys
known = json.load(sys.stdin)
sys.exit(not all(m["supportsLevel"] == known["level"] > 1 for m in known["members"]))'
}
eventually 30 risen
ok "the level of log entries rose to what all servers support"

# The node begins anew, and is told of no server but the one that will die.
first=$(leader)
own stop node-1
sed -i "/^- https:/d; s#^server:#server: [https://$(address "$first"):6443]#" "$other/hosts/node-1/etc/config.yaml"
rm -r "$other/hosts/node-1/lib/node/tls"
own start node-1
learned() { [[ $(grep -o https: "$other/hosts/node-1/lib/node/tls/servers.json" | wc -l) == 3 ]]; }
eventually 30 learned
kubectl run sleeper --image=busybox:1.36 --restart=Always --command -- sleep 3600 > /dev/null
kubectl wait --for=condition=Ready pod/sleeper --timeout=60s > /dev/null
started=$(kubectl get pod sleeper -o jsonpath='{.status.containerStatuses[0].containerID}')
is "$(leader)" "$first" 'still leads'
knows_others() { [[ $(on "$first" grep -c '^ *- https://' /etc/caravel/kubeconfig.yaml) == 2 ]]; }
eventually 20 knows_others
on "$first" kubectl --kubeconfig /etc/caravel/kubeconfig.yaml get --raw /readyz > /dev/null
own kill "$first"
has "$(on "$first" "$CARAVEL" member list)" "$first"
eventually 20 on "$first" "$CARAVEL" token list
ok "commands on a server that is gone ask the others"
eventually 30 kubectl create configmap after-the-leader --from-literal=a=b
eventually 30 leads "$first"
kubectl create deployment late --image=busybox:1.36 -- sleep 3600 > /dev/null
kubectl rollout status deployment/late --timeout=60s > /dev/null
own stop node-1
own start node-1
kubectl create deployment later --image=busybox:1.36 -- sleep 3600 > /dev/null
kubectl rollout status deployment/later --timeout=60s > /dev/null
ok "the leader was killed: another leads, and a node that was told of nobody else starts pods, and itself again"
has "$("$CARAVEL" member transfer-leadership "$first" 2>&1 || true)" 'does not respond'
own start "$first"
eventually 60 kubectl --server "https://$(address "$first"):6443" get configmap after-the-leader
ok "it came back"

"$CARAVEL" member transfer-leadership server-3
eventually 20 bash -c "[[ \$($(declare -f own leader); CARAVEL='$CARAVEL' other='$other' leader) == server-3 ]]"
"$CARAVEL" member remove server-3
eventually 20 has_voters 2
gone() { own status | grep -E '^server-3 +server +[^ ]+ +no '; }
eventually 30 gone
has "$(tail -n 20 "$other/logs/server-3.log")" 'was removed from the cluster'
on server-3 mv /var/lib/caravel/server /var/lib/caravel/server.old
ok "the leader itself was removed, and told so"

refused() { # TOKEN WHY
  on server-3 sh -c "umask 077; echo '$1' > /etc/caravel/join-token"
  : > "$other/logs/server-3.log"
  own start server-3
  eventually 30 grep -qF -- "$2" "$other/logs/server-3.log"
  eventually 30 gone
}
refused "$("$CARAVEL" token create --description 'for a node')" 'not made for servers'
token=$("$CARAVEL" token create --role server)
secret=${token#*::} id=${secret%%:*}
refused "K10$(sha256sum <<< another | cut -d' ' -f1)::$secret" 'is not the cluster that the token names'
listed=$("$CARAVEL" token list)
has "$listed" 'for a node'
has "$listed" "$id"
[[ $listed != *"${secret#*:}"* ]] || die 'a secret is listed'
"$CARAVEL" token delete "$id"
lacks "$id" "$CARAVEL" token list || die 'a deleted token is listed'
has "$("$CARAVEL" token delete "$id" 2>&1 || true)" 'there is no join token'
refused "$token" 'the join token is unknown'
ok "no server joins by a node's token, one of another cluster, or one that was deleted"

join=$("$CARAVEL" member add 2> /dev/null)
has "$join" 'caravel server --join https://'
on server-3 sh -c "umask 077; echo '${join##* }' > /etc/caravel/join-token"
own start server-3
eventually 60 has_voters 3
has "$("$CARAVEL" member list)" '4    server-3'
is "$("$CARAVEL" member promote server-3)" 'server 4 is a voter'
has "$("$CARAVEL" member promote server-9 2>&1 || true)" 'server-9'
ok "it joined again under a new number, and has its vote"

echo mine > "$other/one.part"
"$CARAVEL" snapshot save "$other/one.snapshot" 2> /dev/null
gives mine cat "$other/one.part"
kubectl delete configmap after-the-leader > /dev/null
refused=$(on server-1 "$CARAVEL" snapshot restore "$other/one.snapshot" --replace 2>&1) && die 'restored under a server that runs'
has "$refused" 'a server runs on'
for n in 1 2 3; do own stop server-$n; done
on server-1 "$CARAVEL" snapshot verify "$other/one.snapshot" | grep '^whole: '
restore() { on server-1 "$CARAVEL" snapshot restore "$other/one.snapshot" --replace --advertise-address "$(address server-1)" "$@"; }
on server-1 mv /etc/caravel/keys /etc/caravel/copied
refused=$(restore 2>&1) && die 'restored without a key'
has "$refused" 'no encryption keys in /etc/caravel/keys'
restore --keys /etc/caravel/copied
own start server-1
eventually 60 kubectl get configmap after-the-leader
eventually 60 bash -c "kubectl get nodes | grep -q ' Ready '"
is "$(kubectl get pod sleeper -o jsonpath='{.status.containerStatuses[0].containerID}')" "$started" 'the container of before'
kubectl run fresh --image=busybox:1.36 --restart=Never --command -- true > /dev/null
eventually 60 bash -c "kubectl get pod fresh | grep -q Completed"
ok "a backup brought the cluster back; its container never stopped"
