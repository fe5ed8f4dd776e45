#!/usr/bin/env bash
# ServiceMonitors and PodMonitors feed custom metrics.
# seconds: 25
# long: 55
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
dir=$(mktemp -d)
definitions=(crd/{servicemonitors,podmonitors}.monitoring.coreos.com crd/queues.monitored.example.com)
clean() {
  kubectl delete "${definitions[@]}" --ignore-not-found --timeout=60s > /dev/null 2>&1 || true
  kubectl delete namespace "$NS" --wait=false > /dev/null 2>&1 || true
  rm -rf "$dir"
}
trap clean EXIT

define() { # KIND GROUP
  kubectl apply -f - > /dev/null <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${1,,}s.$2}
spec:
  group: $2
  scope: Namespaced
  names: {kind: $1, plural: ${1,,}s}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
}
for kind in ServiceMonitor PodMonitor; do
  kubectl apply --server-side -f "$DEFINITIONS/${kind,,}s.monitoring.coreos.com.yaml" > /dev/null
done
define Queue monitored.example.com
eventually 60 kubectl wait --for=condition=Established "${definitions[@]}"
cat > "$dir/objects.yaml" <<'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
      annotations: {prometheus.io/scrape: "true"} # The ServiceMonitor's page, which must count once.
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox:1.36
        command:
        - sh
        - -c
        - mkdir /www; cd /www; echo 'visitors 3' > metrics; echo 'raw_depth{queue="mail"} 5' > more;
          echo 'private 4' > private; echo /private:me:pw > /etc/httpd.conf; exec httpd -f -p 8080
        ports: [{name: http, containerPort: 8080}]
        resources: {requests: {cpu: 10m}}
        readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {team: shop}}
spec: {selector: {app: web}, ports: [{name: web, port: 80, targetPort: http}]}
---
apiVersion: monitored.example.com/v1
kind: Queue
metadata: {name: mail}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: web}
spec:
  selector: {matchLabels: {team: shop}}
  targetLabels: [team]
  endpoints:
  - {port: web, interval: 30s}
  - {port: web, path: /private, basicAuth: {username: {name: login, key: user}, password: {name: login, key: password}}}
  - {port: web, path: /file, bearerTokenFile: /etc/hostname}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: more}
spec:
  selector: {matchLabels: {app: web}}
  podMetricsEndpoints:
  - port: http
    path: /more
    metricRelabelings: [{sourceLabels: [__name__], regex: "raw_(.*)", targetLabel: __name__}]
END
eventually 60 k apply -f "$dir/objects.yaml"

k rollout status deployment/web --timeout=120s > /dev/null
metric() { has "$(api "/apis/custom.metrics.k8s.io/v1beta1/namespaces/$NS/$1" 2>&1 || true)" "$2"; }
eventually 120 metric 'services/web/visitors?metricLabelSelector=team%3Dshop,endpoint%3Dweb' '"value":"6"'
eventually 60 metric services/web/visitors '"value":"6"'
ok "a ServiceMonitor feeds the metric of its Service"
eventually 120 metric 'queues.monitored.example.com/*/depth' '"value":"10"'
ok "a PodMonitor feeds the metric of a custom resource, relabeled"
event() { watch_shows 60 "$2" k get events --field-selector "involvedObject.kind=ServiceMonitor,reason=$1"; }
event NotScraped 'spec.endpoints[1].basicAuth.username: the namespace has no Secret "login"'
event NotScraped 'spec.endpoints[2].bearerTokenFile: not supported'
event FieldIgnored 'spec.endpoints[0].interval: ignored'
ok "events name the fields that are not followed"
end_of_main_path
k create secret generic login --from-literal=user=me --from-literal=password=pw > /dev/null
k delete podmonitor more > /dev/null
eventually 120 metric services/web/private '"value":"8"'
ok "an endpoint is scraped with the credentials of a Secret that is created later"
eventually 120 metric queues.monitored.example.com/mail/depth NotFound
ok "the metrics of a deleted monitor are gone"
