#!/usr/bin/env bash
# Autoscalers follow the request rate and the p95 latency of a histogram, with nothing installed.
# long: 130
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k apply -f - > /dev/null <<'END'
apiVersion: v1
kind: ConfigMap
metadata: {name: app}
data:
  # It counts as Spring Boot does. Once /loaded exists, ten requests a second take between 0.5 and 1 s.
  run: |
    mkdir /www; httpd -p 8080 -h /www
    name=http_server_requests_seconds
    while :; do
      [ -e /loaded ] || began=$(date +%s)
      count=$((50000 + 10 * ($(date +%s) - began)))
      printf '%s\n' "# TYPE $name histogram" "${name}_bucket{le=\"0.5\"} 50000" "${name}_bucket{le=\"1.0\"} $count" \
        "${name}_bucket{le=\"+Inf\"} $count" "${name}_count $count" > /www/new
      mv /www/new /www/metrics; sleep 1
    done
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}, annotations: {prometheus.io/scrape: "true"}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: "busybox:1.36", command: [sh, /app/run], ports: [{containerPort: 8080}], volumeMounts: [{name: app, mountPath: /app}]}
      volumes: [{name: app, configMap: {name: app}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: workers}
spec:
  selector: {matchLabels: {app: workers}}
  template:
    metadata: {labels: {app: workers}}
    spec: {terminationGracePeriodSeconds: 1, containers: [{name: worker, image: "busybox:1.36", command: [sleep, "3600"]}]}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 10
  metrics:
  - type: Pods
    pods: {metric: {name: http_server_requests_seconds_p95}, target: {type: AverageValue, averageValue: 600m}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: workers}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: workers}
  maxReplicas: 10
  metrics:
  - type: Object
    object:
      describedObject: {apiVersion: v1, kind: Service, name: web}
      metric: {name: http_server_requests_seconds_count_per_second}
      target: {type: AverageValue, averageValue: "4"}
END
k rollout status deployment/web --timeout=120s > /dev/null
current() { k get hpa "$1" -o 'jsonpath={.status.currentMetrics[0].*.current.averageValue}'; }
size() { k get deployment "$1" -o 'jsonpath={.spec.replicas}'; }
for name in web workers; do
  eventually 150 gives 0 current "$name"
  gives 1 size "$name"
done
ok "an idle histogram has the rate 0 and the quantile 0"

pod=$(k get pods -l app=web -o 'jsonpath={.items[0].metadata.name}')
k exec "$pod" -- touch /loaded
eventually 120 gives 2 size web
shows '"value":"97' api "/apis/custom.metrics.k8s.io/v1beta2/namespaces/$NS/pods/$pod/http_server_requests_seconds_p95"
ok "a p95 latency of 0.97 s adds a pod"
eventually 150 gives 3 size workers
ok "ten requests a second need three pods that serve four each"
