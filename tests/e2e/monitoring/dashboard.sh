#!/usr/bin/env bash
# Debian's Prometheus scrapes the lab by deploy/monitoring: every job is up, and the rules and panels find their series.
# PROMETHEUS names a build with Kubernetes discovery; Debian's has none, and gets its targets in files.
# seconds: 20
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
here=$(dirname "${BASH_SOURCE[0]}")
shipped=$here/../../../deploy/monitoring
dir=$(mktemp -d)
clean() {
  [[ ! -s $dir/pid ]] || { kill "$(< "$dir/pid")" && wait; } 2> /dev/null || true
  kubectl delete {clusterrole,clusterrolebinding}/"$NS" --ignore-not-found --timeout=60s > /dev/null 2>&1 || true
  kubectl delete namespace "$NS" --wait=false > /dev/null 2>&1 || true
  rm -rf "$dir"
}
trap clean EXIT

k apply -f "$here/dashboard.yaml" > /dev/null
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=web.test -addext subjectAltName=DNS:web.test \
  -keyout "$dir/tls.key" -out "$dir/tls.crt" 2> /dev/null
k create secret tls web --key "$dir/tls.key" --cert "$dir/tls.crt" > /dev/null
said=$("$CARAVEL" snapshot save "$dir/snapshot" 2>&1) || die "$said"

# The shipped configuration, changed only in what a Prometheus outside the cluster needs, and in its pace.
sed "s/namespace: monitoring/namespace: $NS/; s/caravel-prometheus/$NS/" "$shipped/rbac.yaml" | kubectl apply -f - > /dev/null
kubectl config view --raw --minify -o jsonpath='{.clusters[0].cluster.certificate-authority-data}' | base64 -d > "$dir/ca.crt"
server=https://$(kubectl -n default get endpointslice kubernetes -o jsonpath='{.endpoints[0].addresses[0]}:{.ports[0].port}')
k create token prometheus > "$dir/token"
cp "$shipped"/*-rules.yml "$dir"
sed -e "s|/var/run/secrets/kubernetes.io/serviceaccount|$dir|; s|kubernetes.default.svc:443|${server#https://}|; s|: 30s|: 3s|" \
  -e "s|{role:|{api_server: '$server', authorization: {credentials_file: token}, tls_config: {ca_file: ca.crt}, role:|" \
  "$shipped/prometheus.yml" > "$dir/prometheus.yml"
k rollout status deployment/web --timeout=120s > /dev/null
if [[ -z ${PROMETHEUS:-} ]]; then
  kubectl get nodes -o jsonpath='{range .items[*]}{.metadata.name} {.status.addresses[?(@.type=="InternalIP")].address}{"\n"}{end}' |
    sed -E 's/(.*) (.*)/- {targets: ["\2:10250"], labels: {__meta_kubernetes_node_name: \1}}/' > "$dir/node.yml"
  echo "- {targets: ['${server#https://}'], labels: {__meta_kubernetes_service_name: kubernetes}}" > "$dir/endpoints.yml"
  kubectl -n kube-system get endpoints kube-dns -o go-template='{{range (index .subsets 0).addresses}}
- {targets: ["{{.ip}}:9153"], labels: {__meta_kubernetes_service_name: kube-dns, __meta_kubernetes_endpoint_port_name: metrics,
    __meta_kubernetes_endpoint_node_name: {{.nodeName}}}}{{end}}' >> "$dir/endpoints.yml"
  k get pods --selector app=web -o go-template='{{range .items}}
- {targets: ["{{.status.podIP}}"], labels: {__meta_kubernetes_pod_ip: "{{.status.podIP}}", __meta_kubernetes_pod_phase: {{.status.phase}},
    __meta_kubernetes_namespace: {{.metadata.namespace}}, __meta_kubernetes_pod_name: {{.metadata.name}},
    {{range $key, $value := .metadata.annotations}}__meta_kubernetes_pod_annotation_{{$key}}: "{{$value}}", {{end}}}}{{end}}' |
    sed 's|prometheus.io/|prometheus_io_|g' > "$dir/pod.yml"
  sed -Ei 's/kubernetes_sd_configs/file_sd_configs/; s/\{api_server.* role: ([a-z]+).*/{files: [\1.yml]}/' "$dir/prometheus.yml"
fi
# Prometheus runs on a node, from which it reaches the pod network.
node=$(kubectl get node node-1 -o jsonpath='{.status.addresses[?(@.type=="InternalIP")].address}')
# shellcheck disable=SC2016 # for the node's shell
lab exec node-1 -- sh -c 'echo $$ > "$0" && exec "$@"' "$dir/pid" "$(command -v "${PROMETHEUS:-prometheus}")" \
  --config.file="$dir/prometheus.yml" --storage.tsdb.path="$dir/data" --web.listen-address="$node:9090" > "$dir/log" 2>&1 &

said=$(kubectl get --raw /metrics/state | promtool check metrics 2>&1) || die "promtool: $said"
has "$(kubectl get --raw /metrics/state --as "system:serviceaccount:$NS:default" 2>&1 || true)" Forbidden
ok "/metrics/state is clean to promtool, and needs permission"

returns() { # QUERY: at least one number
  curl -sf --noproxy '*' "http://$node:9090/api/v1/query" --data-urlencode "query=$1" | grep -E '"value":\[[0-9.]+,"[0-9]' > /dev/null
}
for query in 'count(up{job="kubelet", node="node-1"} == 1) == 4' 'up{job="coredns", node="node-2"} == 1' \
  "count(http_requests_total{namespace=\"$NS\", pod=~\"web-.*\"}) == 2" 'count(caravel_raft_has_leader) == 1' \
  "kube_deployment_status_replicas_available{namespace=\"$NS\"} == 2" \
  "count(container_memory_working_set_bytes{namespace=\"$NS\", container!=\"\"} * on (namespace, pod, node) kube_pod_info) == 2"; do
  eventually 120 returns "$query" || die "$(tail -n 5 "$dir/log")"
done
ok "Prometheus scrapes the nodes, DNS and pods, and a pod cannot report a server's series"

is_complete() { # A rate needs a request between two scrapes.
  curl -sSf --max-time 5 --noproxy '*' --cacert "$dir/tls.crt" --resolve "web.test:443:$node" https://web.test/own.txt > /dev/null &&
    python3 "$here/dashboard.py" "http://$node:9090" "$NS" > "$dir/result"
}
eventually 120 is_complete
ok "$(< "$dir/result")"
