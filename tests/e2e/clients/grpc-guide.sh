#!/usr/bin/env bash
# The guide to gRPC: its commands generate stubs, and its tool watches across failures of the leader and drains a node within a budget.
# seconds: 25
# long: 80
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/grpc.bash"
own_lab --servers 3 --nodes 2
export NS=default
leave() { jobs -pr | xargs -r kill || true; leave_own_lab "$1"; }
trap 'leave $?' EXIT
cd "${LAB%/*}" || exit

guide=$CHECKOUT/docs/operate/grpc.md
blocks() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$guide" | grep -v '^```'; } # LANGUAGE
ln -s "$CHECKOUT/proto" proto
blocks sh | grep -v '^pip \|client\.py' > generate.sh
PATH=${GRPC_PYTHON%/*}:$PATH source generate.sh
PYTHONPATH+=:$CHECKOUT/examples/grpc
for service in cluster join objects; do
  for file in "stubs/caravel/cluster/v1/$service"{,_grpc}.pb.go; do grep -qx 'package clusterv1' "$file"; done
done
has "$(< stubs/caravel/cluster/v1/objects_grpc.pb.go)" 'Exec(ctx context.Context'
is "$(blocks python | grep .)" "$(sed -n '/^import base64/,/^def parse_resource/p' "${EXAMPLE_CLIENT[-1]}" | grep . | sed '$d' | grep -vx 'import sys')" \
  "the guide's code is that of the example"
ok 'the commands of the guide generate stubs for Python and Go'

client=("${EXAMPLE_CLIENT[@]}" --servers "$CARAVEL_SERVERS")
k create -f - << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      nodeSelector: {pool: web}
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "3600"]}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec: {containers: [{name: main, image: "busybox:1.36", command: [sleep, "3600"]}]}
END
k label node node-1 pool=web
manifests=$LAB/hosts/node-1/etc/static-pods
echo '{apiVersion: v1, kind: Pod, metadata: {name: static}, spec: {containers: [{name: main, image: "busybox:1.36", command: [sleep, "3600"]}]}}' > static.yaml
eventually 30 mv static.yaml "$manifests/"
watch_gives 120 1 k get poddisruptionbudget web --output 'jsonpath={.status.disruptionsAllowed}'
eventually 60 k get pod static-node-1
on_node() { k get pods --field-selector spec.nodeName=node-1 "$@" --output 'jsonpath={.items[*].metadata.uid}'; }
staying=$(on_node --selector 'app!=web')
is "$(wc -w <<< "$staying")" 2

shows 'default web ' "${client[@]}" list apps/v1/deployments default
"${client[@]}" watch v1/pods > watch.log &
eventually 30 grep -x SYNCED watch.log

# The tool has only the rights that the guide names.
k create serviceaccount drainer
for rule in patch:nodes list:pods create:pods/eviction; do
  k create clusterrole "drainer-${rule%:*}" --verb="${rule%:*}" --resource="${rule#*:}"
  k create clusterrolebinding "drainer-${rule%:*}" --clusterrole="drainer-${rule%:*}" --serviceaccount=default:drainer
done
cp "$KUBECONFIG" drainer.yaml
kubectl --kubeconfig drainer.yaml config set-credentials drainer --token="$(k create token drainer)"
kubectl --kubeconfig drainer.yaml config set-context --current --user=drainer
drain=(env KUBECONFIG=drainer.yaml "${client[@]}" drain)

eventually 30 shows 'NOT_FOUND: nodes "node-9" not found' "${drain[@]}" node-9
shows 'node-1 was not drained within 1 s' "${drain[@]}" node-1 --timeout 1
"${drain[@]}" node-1 --timeout 300 > drain.log &
drainer=$!
eventually 60 grep "not evicted default/web-.*disruption budget" drain.log
watch_gives 60 1 k get deployment web --output 'jsonpath={.status.readyReplicas}'
has "$(k get pods --selector app=web --field-selector spec.nodeName=node-1 --no-headers)" Running
ok 'a drain waits while the budget allows no disruption'

"$GRPC_PYTHON" -B "$CHECKOUT/tests/e2e/clients/grpc_failover.py" kill

k label node node-2 pool=web
wait $drainer
has "$(< drain.log)" 'node-1 is drained'
is "$(on_node)" "$staying" 'only the pod of the DaemonSet and the mirror pod stay'
is "$(k get node node-1 --output 'jsonpath={.spec.unschedulable}')" true
eventually 30 gives 2 grep -c '^DELETED default web-' watch.log
ok 'the drain outlasts the leader, and finishes when a replacement is ready'

end_of_main_path
"$GRPC_PYTHON" -B "$CHECKOUT/tests/e2e/clients/grpc_failover.py" stop pause isolate
