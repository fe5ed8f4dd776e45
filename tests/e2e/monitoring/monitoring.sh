#!/usr/bin/env bash
# Monitors feed custom metrics; Debian's Prometheus scrapes the lab by deploy/monitoring, and every panel has data.
# PROMETHEUS names a build with Kubernetes discovery; Debian's has none, and gets its targets in files.
# seconds: 50
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
shipped=$(dirname "${BASH_SOURCE[0]}")/../../../deploy/monitoring
dir=$(mktemp -d) prometheus=
definitions=(crd/{servicemonitors,podmonitors}.monitoring.coreos.com crd/queues.monitored.example.com)
clean() {
  [[ -z $prometheus ]] || { kill "$prometheus" && wait "$prometheus"; } 2> /dev/null || true
  kubectl delete "${definitions[@]}" {clusterrole,clusterrolebinding}/"$NS" --ignore-not-found --timeout=60s > /dev/null 2>&1 || true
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
        - mkdir /www; cd /www; echo 'visitors 3' > metrics; echo 'raw_depth{queue="mail"} 5' > more; exec httpd -f -p 8080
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
  - {port: web, path: /private, basicAuth: {username: {name: login, key: user}}}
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

# The shipped configuration, changed only in what a Prometheus outside the cluster needs, and in its pace.
sed "s/namespace: monitoring/namespace: $NS/; s/caravel-prometheus/$NS/" "$shipped/rbac.yaml" | kubectl apply -f - > /dev/null
kubectl config view --raw --minify -o jsonpath='{.clusters[0].cluster.certificate-authority-data}' | base64 -d > "$dir/ca.crt"
server=$(kubectl config view --minify -o jsonpath='{.clusters[0].cluster.server}')
k create token prometheus > "$dir/token"
cp "$shipped"/*-rules.yml "$dir"
sed -e "s|/var/run/secrets/kubernetes.io/serviceaccount|$dir|; s|kubernetes.default.svc:443|${server#https://}|; s|: 30s|: 5s|" \
  -e "s|{role:|{api_server: '$server', authorization: {credentials_file: token}, tls_config: {ca_file: ca.crt}, role:|" \
  "$shipped/prometheus.yml" > "$dir/prometheus.yml"
if [[ -z ${PROMETHEUS:-} ]]; then
  kubectl get nodes -o jsonpath='{range .items[*]}{.metadata.name} {.status.addresses[?(@.type=="InternalIP")].address}{"\n"}{end}' |
    sed -E 's/(.*) (.*)/- {targets: ["\2:10250"], labels: {__meta_kubernetes_node_name: \1}}/' > "$dir/node.yml"
  echo "- {targets: ['${server#https://}'], labels: {__meta_kubernetes_service_name: kubernetes}}" > "$dir/endpoints.yml"
  sed -Ei 's/kubernetes_sd_configs/file_sd_configs/; s/\{api_server.* role: ([a-z]+).*/{files: [\1.yml]}/' "$dir/prometheus.yml"
fi
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
"${PROMETHEUS:-prometheus}" --config.file="$dir/prometheus.yml" --storage.tsdb.path="$dir/data" --web.listen-address="127.0.0.1:$port" > "$dir/log" 2>&1 &
prometheus=$!
said=$(promtool test rules "$shipped/rules-test.yml" 2>&1) || die "$said"
ok "the rules pass their tests"

k rollout status deployment/web --timeout=120s > /dev/null
said=$(kubectl get --raw /metrics/state | promtool check metrics 2>&1) || die "promtool: $said"
has "$(kubectl get --raw /metrics/state --as "system:serviceaccount:$NS:default" 2>&1 || true)" Forbidden
ok "/metrics/state is clean to promtool, and needs permission"

metric() { has "$(kubectl get --raw "/apis/custom.metrics.k8s.io/v1beta1/namespaces/$NS/$1" 2>&1 || true)" "$2"; }
eventually 120 metric 'services/web/visitors?metricLabelSelector=team%3Dshop,endpoint%3Dweb' '"value":"6"'
eventually 60 metric services/web/visitors '"value":"6"'
ok "a ServiceMonitor feeds the metric of its Service"
eventually 120 metric 'queues.monitored.example.com/*/depth' '"value":"10"'
ok "a PodMonitor feeds the metric of a custom resource, relabeled"
event() { has "$(k get events --field-selector "involvedObject.kind=ServiceMonitor,reason=$1")" "$2"; }
eventually 60 event NotScraped 'spec.endpoints[1].basicAuth: not supported'
eventually 60 event FieldIgnored 'spec.endpoints[0].interval: ignored'
ok "events name the fields that are not followed"
k delete podmonitor more > /dev/null

returns() { # QUERY: at least one number
  curl -sf "http://127.0.0.1:$port/api/v1/query" --data-urlencode "query=$1" | grep -E '"value":\[[0-9.]+,"[0-9]' > /dev/null
}
for query in 'up{job="apiserver"} == 1' 'count(up{node="node-1"} == 1) == 4' \
  "kube_deployment_status_replicas_available{namespace=\"$NS\"} == 2" \
  "count(container_memory_working_set_bytes{namespace=\"$NS\", container!=\"\"} * on (namespace, pod, node) kube_pod_info) == 2"; do
  eventually 120 returns "$query" || die "$(tail -n 5 "$dir/log")"
done
ok "Prometheus scrapes the server and the nodes"
python3 -c 'import json, sys; print(*(t["expr"] for p in json.load(sys.stdin)["panels"] for t in p["targets"]), sep="\n")' \
  < "$shipped/dashboard.json" | sed "s/[$]namespace/$NS/g; s/[$]__rate_interval/2m/g" > "$dir/queries"
mapfile -t queries < "$dir/queries"
for query in "${queries[@]}"; do eventually 120 returns "$query"; done
ok "all ${#queries[@]} queries of the dashboard return data"

eventually 120 metric queues.monitored.example.com/mail/depth NotFound
ok "the metrics of a deleted monitor are gone"
