# shellcheck shell=bash
# A server alone, in a network namespace of its own, so that its addresses are the same wherever it runs.

namespace=caravel-upgrade-$$
work=$(mktemp -d)
server=''
inside() { ip netns exec "$namespace" "$@"; }
leave() {
  [[ -n $server ]] && kill -9 "$server" 2> /dev/null
  ip netns del "$namespace" 2> /dev/null
  [[ -n ${KEEP:-} ]] || rm -rf "$work"
}
trap leave EXIT
ip netns add "$namespace"
inside ip link set lo up
inside ip address add 192.0.2.10/32 dev lo
export KUBECONFIG=$work/etc/kubeconfig.yaml

start() { # PROGRAM [MORE FLAGS]: with the configuration file of that release
  cat > "$work/config.yaml" << END
name: kept
bind-address: 0.0.0.0
advertise-address: 192.0.2.10
https-listen-port: 16443
peer-port: 12380
server-data-dir: $work/data
etc-dir: $work/etc
snapshot-interval: 0
tls-san:
- kept.example
END
  ip netns exec "$namespace" "$1" server --config "$work/config.yaml" "${@:2}" >> "$work/log" 2>&1 &
  server=$!
  for _ in {1..600}; do
    inside kubectl get --raw /readyz > /dev/null 2>&1 && return
    kill -0 "$server" 2> /dev/null || break
    read -rt 0.2 <> <(:) || true
  done
  tail -n 20 "$work/log"
  return 1
}
stop() {
  kill "$server"
  wait "$server" || true
  server=''
}
# A stopped server has its last changes only in the log (docs/adr/097). These two bring the changes so far into sled.
wait_for_checkpoint() { sleep 140; }
force_checkpoint() { # by writing more than the backlog may hold, which would bloat a fixture
  local number
  for number in {1..18}; do
    printf '{"metadata": {"name": "filler-%s"}, "data": {"a": "%01000000d"}}' "$number" 0 |
      inside kubectl create --raw /api/v1/namespaces/default/configmaps --filename - > /dev/null
  done
}
generation() { inside kubectl get --raw /readyz -v=8 2>&1 | grep -ioP 'caravel-cluster: \K\S+/[1-9]\d*'; } # prints ID/GENERATION
# Every object of every kind that the program serves.
everything() {
  inside kubectl get --all-namespaces --output json --show-managed-fields \
    "$(inside kubectl api-resources --verbs=list --output name | grep -vE '(metrics.k8s.io|extensions)$' | paste -sd,)" 2> /dev/null
}
# Every object that the fixture's namespace and names have, without what controllers go on writing.
# With an earlier result, also without what a later release adds to a namespace by itself.
objects() { # [EARLIER]
  inside kubectl get --output json --namespace kept \
    configmaps,secrets,services,serviceaccounts,deployments,replicasets,pods,roles,rolebindings,leases > "$work/namespaced.json"
  inside kubectl get --output json clusterroles,clusterrolebindings --selector kept=yes > "$work/cluster.json"
  python3 -B - "$work"/namespaced.json "$work"/cluster.json "$@" << 'END'
import json
import sys

from unset import without_added

LIVE = {"Deployment", "ReplicaSet", "Pod", "Service"}
found = []
for path in sys.argv[1:3]:
    with open(path, encoding="utf-8") as file:
        found += json.load(file)["items"]
for path in sys.argv[3:]:
    with open(path, encoding="utf-8") as file:
        earlier = {(item["kind"], item["metadata"]["name"]) for item in json.load(file)}
    # A deleted object that is back, or a pod that nobody asked for, is still a difference.
    earlier.add(("ConfigMap", "gone"))
    found = [item for item in found if item["kind"] in LIVE or (item["kind"], item["metadata"]["name"]) in earlier]
for item in found:
    if item["kind"] in LIVE:
        item.pop("status", None)
        for name in ("resourceVersion", "managedFields", "annotations"):
            item["metadata"].pop(name, None)
found.sort(key=lambda item: (item["kind"], item["metadata"]["name"]))
for path in sys.argv[3:]:
    with open(path, encoding="utf-8") as file:
        found = without_added(found, json.load(file))
print(json.dumps(found, indent=1, sort_keys=True))
END
}
