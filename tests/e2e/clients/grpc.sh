#!/usr/bin/env bash
# The calls on objects over gRPC, through generated stubs and with the caller's rights.
# seconds: 35
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/grpc.bash"
check() { timeout 300 "$GRPC_PYTHON" -B "$CHECKOUT/tests/e2e/clients/grpc_$1.py" "$NS"; } # SUBJECT

k run talker --image=busybox:1.36 --restart=Never --annotations=prometheus.io/scrape=true --annotations=prometheus.io/port=8080 -- sh -c '
  mkdir /www; printf "queue_depth{queue=\"%s\"} %s\n" mail 1.5 print 2 > /www/metrics; httpd -p 8080 -h /www
  echo first; until [ -e /tmp/go ]; do sleep 0.2; done; sleep 1; echo second'
k create deployment web --image=busybox:1.36 --replicas=0 -- true
k rollout pause deployment/web
k create rolebinding viewer --clusterrole=view --user=viewer
stubs=$(mktemp -d)
generate_stubs "$stubs"
check writes
k wait pod/talker --for=condition=Ready --timeout=120s
check errors
check exec
eventually 120 api "/apis/metrics.k8s.io/v1beta1/namespaces/$NS/pods/talker"
eventually 120 api "/apis/custom.metrics.k8s.io/v1beta2/namespaces/$NS/pods/talker/queue_depth"
eventually 60 kubectl top node
check workloads
rm -rf "$stubs"
