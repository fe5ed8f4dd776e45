#!/usr/bin/env bash
# Scale, status, logs, metrics and delete over gRPC, by the example client and with the caller's rights.
# seconds: 35
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
python=/var/lib/caravel-tests/grpc/bin/python
[[ -x $python ]] || die "no $python: run deploy/setup/install-packages test"
example=${BASH_SOURCE[0]%/*}/../../../examples/grpc
client() { "$python" "$example/client.py" "$1" "$NS" "${@:2}"; }

k run talker --image=busybox:1.36 --restart=Never -- sh -c 'echo first; until [ -e /tmp/go ]; do sleep 0.2; done; sleep 1; echo second'
k create deployment web --image=busybox:1.36 --replicas=0 -- true
k rollout pause deployment/web
k create rolebinding viewer --clusterrole=view --user=viewer
is "$(client scale web 2)" 'deployment/web scaled to 2'
is "$(k get deployment web --output 'jsonpath={.spec.replicas}')" 2
shows 'NOT_FOUND: deployments.apps "absent" not found' client scale absent 1
k wait pod/talker --for=condition=Ready --timeout=120s
eventually 120 api "/apis/metrics.k8s.io/v1beta1/namespaces/$NS/pods/talker"
eventually 30 shows 'talker talker ' client top
eventually 60 kubectl top node

PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$example timeout 300 "$python" "${BASH_SOURCE[0]%/*}/grpc_workloads.py" "$NS"

is "$(client logs talker)" $'first\nsecond'
is "$(client delete talker)" 'pod/talker deleted'
k wait pod/talker --for=delete --timeout=120s
ok "the example client scales, shows usage, follows a log and deletes"
