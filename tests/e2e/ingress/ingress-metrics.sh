#!/usr/bin/env bash
# An autoscaler scales a Deployment by the request rate of its Ingress, with nothing else installed.
# seconds: 70
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
k create deployment web --image=nginx:1.23 --port=80
k expose deployment web
k create ingress main-route --rule='/*=web:80'
k apply -f - << 'END'
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 2
  metrics:
  - type: Object
    object:
      metric: {name: requests-per-second}
      describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: main-route}
      target: {type: AverageValue, averageValue: 200m}
END
node=$(kubectl get node node-1 -o jsonpath='{.status.addresses[0].address}')
request() { lab exec server-1 -- curl -fsS -m 5 --noproxy '*' -o /dev/null "http://$node/"; }
scaled() { request && [[ $(k get deployment web -o jsonpath='{.spec.replicas}') == 2 ]]; }
value() { kubectl get --raw "/apis/custom.metrics.k8s.io/v1beta2/namespaces/$NS/$1" | grep -E '"value": ?"[1-9]'; }
eventually 180 scaled
for object in ingresses.networking.k8s.io/main-route services/web; do
  for metric in requests-per-second request-latency-seconds; do eventually 40 value "$object/$metric"; done
done
shows "caravel_ingress_requests_total{namespace=\"$NS\",ingress=\"main-route\",service=\"web\",code=\"2xx\"}" kubectl get --raw /api/v1/nodes/node-1/proxy/metrics
ok "request rate and latency are metrics of the Ingress and its Service, and scale a Deployment"
