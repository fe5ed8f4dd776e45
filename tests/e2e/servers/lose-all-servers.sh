#!/usr/bin/env bash
# All servers are lost with their disks. As in docs/operate/backups.md, a snapshot is restored on machines with other names and
# addresses, and the nodes' containers run throughout.
# seconds: 15
# long: 25 data
# tags: own-lab sensitive
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 2
on() { lab exec "$1" -- "${@:2}"; } # HOST COMMAND...
mark=$((RANDOM + 100000))$$
for node in node-1 node-2; do
  kubectl apply -f - > /dev/null << END
apiVersion: apps/v1
kind: Deployment
metadata: {name: $node}
spec:
  selector: {matchLabels: {app: $node}}
  template:
    metadata: {labels: {app: $node}}
    spec:
      nodeSelector: {kubernetes.io/hostname: $node}
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1.36", command: [sh, -c, "echo hello > /index.html; httpd -h /; exec sleep $mark"]}]
END
done
kubectl expose deployment node-2 --name web --port 80 > /dev/null
kubectl create secret generic kept --from-literal=password=hunter2 > /dev/null
kubectl wait --for=condition=Available deployments --all --timeout=120s > /dev/null
fetches() { [[ $(kubectl exec deployment/node-1 -- timeout 5 wget -qO- "http://$1/") == hello ]]; }
eventually 60 fetches web
pids() { pgrep -fx "sleep $mark" | sort | xargs; }
pods() { kubectl get pods --output 'jsonpath={range .items[*]}{.metadata.uid} {..containerID} {..restartCount} {.status.podIP};{end}'; }
run() { is "$(pids | wc -w)" "$1" processes; }
eventually 60 run 2
processes=$(pids) before=$(pods)

# What the manual says to keep elsewhere.
"$CARAVEL" snapshot save "$work/saved.snapshot" > /dev/null 2>&1
on server-1 tar -C /etc/caravel -c keys > "$work/keys.tar"
kubectl create configmap after-the-snapshot > /dev/null

IFS=, read -ra urls <<< "$CARAVEL_SERVERS"
segment=${urls[0]#https://}
segment=${segment%.*}
for n in 1 2 3; do lab kill "server-$n"; done
for n in 1 2 3; do
  on "server-$n" sh -c "find /var/lib/caravel /etc/caravel -mindepth 1 -delete
    ip address flush dev eth0 && ip address add $segment.19$n/24 dev eth0
    printf 'name: new-$n\nadvertise-address: $segment.19$n\n' > /etc/caravel/config.yaml"
done
is "$(pids)" "$processes" 'processes without any server'

on server-1 sh -c 'mkdir /var/lib/caravel/copy && tar -C /var/lib/caravel/copy -x' < "$work/keys.tar"
on server-1 tee /var/lib/caravel/copy/saved.snapshot < "$work/saved.snapshot" > /dev/null
on server-1 "$CARAVEL" snapshot restore /var/lib/caravel/copy/saved.snapshot --keys /var/lib/caravel/copy/keys > /dev/null 2>&1
lab start server-1
# The old kubeconfig is good, at the new address.
sed "s|server: .*|server: https://$segment.191:6443|" "$KUBECONFIG" > "$work/moved.yaml"
export KUBECONFIG=$work/moved.yaml
eventually 60 kubectl get --raw /readyz
is "$(kubectl get secret kept --output 'jsonpath={.data.password}' | base64 -d)" hunter2
shows NotFound kubectl get configmap after-the-snapshot
restored=$(date -u +%FT%T)
ok "the snapshot is served under another name and address"

for node in node-1 node-2; do
  on "$node" sed -i -e '/^- https:/d' -e "s|^server:.*|server: [https://$segment.191:6443]|" /etc/caravel/config.yaml
  lab stop "$node"
  lab start "$node"
done
add() { on server-1 "$CARAVEL" member add > "$work/command"; }
for n in 2 3; do
  eventually 60 add
  read -r _ _ _ join _ token _ < "$work/command"
  on "server-$n" sh -c "printf 'join: $join\ntoken: $token\n' >> /etc/caravel/config.yaml"
  lab start "server-$n"
done
voters() { [[ $("$CARAVEL" member list --output json | python3 -c 'import json, sys
print(*sorted(m["name"] for m in json.load(sys.stdin)["members"] if m["role"].lower() == "voter"))') == 'new-1 new-2 new-3' ]]; }
eventually 90 voters
# The snapshot says Ready, so only a new heartbeat shows that a node is back.
is_back() { [[ $(kubectl -n kube-node-lease get lease "$1" --output 'jsonpath={.spec.renewTime}') > $restored && $(node_condition "$1" Ready status) == True ]]; }
for node in node-1 node-2; do eventually 90 is_back "$node"; done
eventually 60 fetches web
is "$(pids)" "$processes" processes
is "$(pods)" "$before" pods
ok "three new servers, both nodes Ready, and the same processes: $processes"

# The nodes have learnt the other servers, so the restored one may fail too.
knows_all() { on "$1" grep -q "$segment.192" /var/lib/caravel/node/tls/servers.json && on "$1" grep -q "$segment.193" /var/lib/caravel/node/tls/servers.json; }
for node in node-1 node-2; do eventually 60 knows_all "$node"; done
lab stop server-1
sed -i "s|$segment.191|$segment.192|" "$KUBECONFIG"
eventually 60 kubectl scale deployments --all --replicas=2
kubectl create service clusterip node-2 --tcp=80 --dry-run=client --output yaml > "$work/service.yaml"
eventually 60 kubectl apply -f "$work/service.yaml"
for node in node-1 node-2; do kubectl rollout status "deployment/$node" --timeout=120s > /dev/null; done
eventually 60 run 4
eventually 90 fetches node-2
ok "new pods are scheduled, and a new Service resolves and is reached"
end_of_main_path

# The first server has no `join`, and the others name only the first.
for n in 2 3; do lab kill "server-$n"; done
for n in 1 2 3; do
  on "server-$n" sh -c "ip address flush dev eth0 && ip address add $segment.18$n/24 dev eth0
    sed -i 's/$segment.19/$segment.18/g' /etc/caravel/config.yaml"
  lab start "server-$n"
done
for n in 1 2 3; do eventually 90 kubectl --server "https://$segment.18$n:6443" get secret kept; done
ok "servers that all get new addresses find each other"
