#!/usr/bin/env bash
# Nodes behind NAT: every server reaches them through their tunnels, also with equal addresses, and after a NAT forgets or a server dies.
# seconds: 35
# long: 55
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
own_lab --nat --servers 3 --nodes 2 --server-config 'election-timeout: 2000' --server-config 'heartbeat-interval: 200'
NS=default
on() { lab exec "$1" -- sh -c "$2"; }
address() { field "node/$1" ".status.addresses[?(@.type==\"$2\")].address"; } # NODE TYPE
servers=()
for n in 1 2 3; do servers+=("https://$(address "server-$n" InternalIP):6443"); done
logs_from_each() { # SERVER...
  local server n
  for server; do
    for n in 1 2; do eventually 120 gives "on-$n" kubectl --server "$server" logs "on-$n" --request-timeout=20s || return 1; done
  done
}
echoed_bytes() { head -c 3000000 /dev/zero | timeout 40 kubectl exec -i on-1 -- cat | wc -c; }
forwarded_hostname() {
  local forward status=0
  : > "$work/forward"
  timeout 60 kubectl port-forward on-1 :8080 > "$work/forward" 2>&1 &
  forward=$!
  eventually 20 grep -q 127.0.0.1 "$work/forward" &&
    curl -sS --noproxy '*' --max-time 20 "http://$(grep -om1 '127.0.0.1:[0-9]*' "$work/forward")/hostname" || status=1
  kill "$forward" 2> /dev/null || true
  return $status
}

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=hook -addext subjectAltName=DNS:hook.default.svc \
  -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
cat > "$work/hook.conf" << 'END'
server {
  listen 443 ssl;
  ssl_certificate conf.d/tls.crt;
  ssl_certificate_key conf.d/tls.key;
  location /apis { return 200 '{"resources":[{"name":"wishes","namespaced":true,"kind":"Wish","verbs":["list"]}]}'; }
  location /review { return 418 'teapot'; }
}
END
k create secret generic hook --from-file="$work/"{tls.key,tls.crt,hook.conf} > /dev/null
lab exec node-1 -- "$CARAVEL" image import "$(realpath "$IMAGES/nginx.tar")" > /dev/null
image=nginx:1.23 pod hook 'volumeMounts: [{name: conf, mountPath: /etc/nginx/conf.d}]' 'nodeName: node-1, volumes: [{name: conf, secret: {secretName: hook}}]'
for n in 1 2; do pod "on-$n" 'command: [sh, -c, "hostname; exec httpd -f -p 8080 -h /etc"]' "nodeName: node-$n"; done
k label pod hook app=hook > /dev/null
k expose pod hook --port=443 > /dev/null
ready on-1 on-2 hook

logs_from_each "${servers[@]}"
eventually 120 gives 3000000 echoed_bytes
eventually 120 gives on-2 kubectl get --raw /api/v1/namespaces/default/pods/on-2:8080/proxy/hostname --request-timeout=20s
eventually 120 gives on-1 forwarded_hostname
eventually 90 kubectl top pod on-1
eventually 60 shows 'reached through a tunnel: node-1, node-2' lab exec server-1 -- env KUBECONFIG=/etc/caravel/kubeconfig.yaml "$CARAVEL" doctor
eventually 60 shows 'only a node can open a tunnel' kubectl get --raw /caravel/v1/tunnel --as system:node:node-1 --as-group system:nodes
ok "logs on every server, exec, port-forward, the pod proxy and metrics; doctor names the tunnels"

kubectl apply -f - > /dev/null << END
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.wishes.example.com}
spec: {group: wishes.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true, service: {namespace: default, name: hook}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [resourcequotas]}]
  clientConfig: {caBundle: $(base64 -w0 "$work/tls.crt"), service: {namespace: default, name: hook, path: /review}}
END
eventually 60 shows Wish kubectl get --raw /apis/wishes.example.com/v1
eventually 60 shows 418 k create quota none --dry-run=server
kubectl delete apiservice/v1.wishes.example.com validatingwebhookconfiguration/hook > /dev/null
ok "an aggregated API and a webhook"
end_of_main_path

# node-2 follows its interface, and then gets the address that node-1 has in its own network.
old=$(address node-2 InternalIP) same=$(address node-1 InternalIP)
public=$(on router-2 'ip -4 -o address show eth0' | sed -n '1s/.*inet \([0-9.]*\).*/\1/p')
lab stop node-2
sed -i "s/^node-ip:.*/flannel-iface: eth0\nnode-external-ip: $public/" "$LAB/hosts/node-2/etc/config.yaml"
lab start node-2
watch_gives 60 "$public" address node-2 ExternalIP
on router-2 "ip address add ${same%.*}.1/24 dev eth1"
on node-2 "ip address del $old/24 dev eth0; ip address add $same/24 dev eth0; ip route replace default via ${same%.*}.1"
watch_gives 90 "$same" address node-2 InternalIP
logs_from_each "${servers[@]}"
kubectl wait --for=condition=Ready node/node-2 --timeout=60s > /dev/null
ok "an external IP, a new address, and two nodes with the same one"

# Strict routers drop the packets of forgotten connections, and send no reset.
for n in 1 2; do on "router-$n" 'echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_loose; nft insert rule inet nat forward ct state invalid drop; nft insert rule inet nat input ct state invalid drop; conntrack -F'; done
logs_from_each "${servers[@]}"
lab kill server-1
logs_from_each "${servers[@]:1}"
lab start server-1
logs_from_each "${servers[0]}"
eventually 60 gives '0 0 0' kubectl get pods --output 'jsonpath={..restartCount}'
ok "tunnels return after a NAT has dropped its table, and after a server's death"
