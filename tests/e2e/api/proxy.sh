#!/usr/bin/env bash
# pods/proxy and services/proxy: by name, number and scheme; no credentials reach the pod, and no endpoint leads elsewhere.
# seconds: 30
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
trap 'kubectl delete namespace "$NS" "$NS-other" --ignore-not-found --wait=false; rm -rf "$work"' EXIT
via() { kubectl get --raw "/api/v1/namespaces/$NS/$1"; }

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=web -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
cat > "$work/web.conf" << 'END'
server {
  listen 8080;
  listen 8443 ssl;
  ssl_certificate conf.d/tls.crt;
  ssl_certificate_key conf.d/tls.key;
  location = /protocols { return 200 '$http_sec_websocket_protocol'; }
  location = /host { return 200 '$http_host'; }
  location = /page { default_type text/html; return 200 '<a href="/new">'; }
  location = /old { return 302 /new; }
  location / { return 200 '$scheme $request_uri token=$http_authorization'; }
}
END
k create secret generic web --from-file="$work"
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  volumes: [{name: conf, secret: {secretName: web}}]
  containers:
    - name: c
      image: nginx:1.23
      ports: [{name: plain, containerPort: 8080}, {name: tls, containerPort: 8443}]
      volumeMounts: [{name: conf, mountPath: /etc/nginx/conf.d}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{name: plain, port: 80, targetPort: plain}, {name: tls, port: 443, targetPort: tls}]}
END
eventually 60 via services/web:80/proxy/
is "$(via 'pods/web/proxy/a/b?c=d')" 'http /a/b?c=d token='
is "$(via pods/https:web:8443/proxy/)" 'https / token='
is "$(via services/https:web:tls/proxy/x/)" 'https /x/ token='
is "$(via services/web:plain/proxy/old)" 'http /new token='
ok "pods and Services answer through the API, and a redirect stays behind it"

is "https://$(via pods/web/proxy/host)" "$(kubectl config view --minify -o jsonpath='{..server}')"
is "$(via pods/web/proxy/page)" "<a href=\"/api/v1/namespaces/$NS/pods/web/proxy/new\">"
has "$(kubectl get -v=6 --raw "/api/v1/namespaces/$NS/pods/web/proxy?a=b" 2>&1)" '301 Moved Permanently'
node=$(k get pod web -o jsonpath='{.spec.nodeName}')
has "$(kubectl get --raw "/api/v1/nodes/$node:10250/proxy/pods")" "$NS"
shows 'only port 10250' kubectl get --raw "/api/v1/nodes/$node:10251/proxy/pods"
ok "links stay behind the proxy, its root gets a slash, and a node can be named with its port"

k create rolebinding edit --clusterrole=edit --serviceaccount="$NS:default"
token=$(k create token default | tr -d '\n' | basenc --base64url -w0 | tr -d =)
is "$(curl -sk --noproxy '*' --http1.1 -H 'Connection: Upgrade' -H 'Upgrade: websocket' \
  -H "Sec-WebSocket-Protocol: chat, base64url.bearer.authorization.k8s.io.$token" \
  "$(kubectl config view --minify -o jsonpath='{..server}')/api/v1/namespaces/$NS/pods/web/proxy/protocols")" chat
ok "a browser's token does not reach the pod"

# kubectl retries each of these for ten seconds.
shows 'no service port "81"' via services/web:81/proxy/ &
no_port=$!
shows 'error trying to reach service' via pods/web:81/proxy/ &
unreachable=$!
shows 'invalid pod request' via pods/ftp:web:21/proxy/
shows NotFound via pods/nobody/proxy/
shows Forbidden kubectl --as nobody get --raw "/api/v1/namespaces/$NS/pods/web/proxy/"
read -r address node <<< "$(k get pod web -o jsonpath='{.status.podIP} {.spec.nodeName}')"
kubectl create namespace "$NS-other"
kubectl -n "$NS-other" apply -f - << END
apiVersion: v1
kind: Service
metadata: {name: lure}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: lure, labels: {kubernetes.io/service-name: lure}}
addressType: IPv4
ports: [{name: "", port: 8080}]
endpoints: [{addresses: [$address], nodeName: $node}]
END
shows 'no endpoints available' kubectl get --raw "/api/v1/namespaces/$NS-other/services/lure/proxy/"
wait $no_port
wait $unreachable
ok "wrong ports, names and users are refused, and so is an endpoint in another namespace"
