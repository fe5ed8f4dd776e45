#!/usr/bin/env bash
# Debian's Prometheus scrapes the lab by deploy/monitoring, and every panel has data.
# PROMETHEUS names a build with Kubernetes discovery; Debian's has none, and gets its targets in files.
# seconds: 30
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
shipped=$(dirname "${BASH_SOURCE[0]}")/../../../deploy/monitoring
dir=$(mktemp -d) prometheus=
clean() {
  [[ -z $prometheus ]] || { kill "$prometheus" && wait "$prometheus"; } 2> /dev/null || true
  kubectl delete {clusterrole,clusterrolebinding}/"$NS" --ignore-not-found --timeout=60s > /dev/null 2>&1 || true
  kubectl delete namespace "$NS" --wait=false > /dev/null 2>&1 || true
  rm -rf "$dir"
}
trap clean EXIT

k apply -f - > /dev/null << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: busybox:1.36
        command: [httpd, -f, -p, "8080"]
        ports: [{name: http, containerPort: 8080}]
        resources: {requests: {cpu: 10m}}
        readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2, timeoutSeconds: 10}
END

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
