#!/usr/bin/env bash
# The built-in Ingress controller: HTTPS, HTTP/2, WebSocket and gRPC, bad requests, and no request lost to a rollout or a dead daemon.
# seconds: 20
# long: 35
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
clean() {
  local file
  for file in "$work"/*.pid; do kill "$(< "$file")" 2> /dev/null || true; done
  kubectl delete namespace "$NS" "$NS-other" --ignore-not-found --wait=false
  rm -rf "$work"
}
trap clean EXIT
probes=(/var/lib/caravel-tests/grpc/bin/python "$(realpath "$(dirname "${BASH_SOURCE[0]}")")/ingress_probes.py")
outside() { lab exec server-1 -- "$@"; }
background() { # NAME HOST COMMAND...
  # shellcheck disable=SC2016
  { lab exec "$2" -- sh -c 'echo $$ > "$0"; exec "$@"' "$work/$1.pid" "${@:3}" || true; } &
}
node=$(kubectl get node node-1 -o jsonpath='{.status.addresses[0].address}')
curl=(curl -sS -m 20 --noproxy '*' --cacert "$work/tls.crt" --connect-to "::$node:")
get() { outside "${curl[@]}" "$@"; }
code() { get -o /dev/null -w '%{http_code}' "$@"; }
raw() { outside "${probes[@]}" raw "$node" "$@" | xargs; }
certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=web -addext 'subjectAltName=DNS:*.shop.test' \
    -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
  k create secret tls tls --cert="$work/tls.crt" --key="$work/tls.key" --dry-run=client -o yaml | k apply -f -
}
event() { watch_shows 30 "$2" kubectl get events -A --field-selector "reason=$1"; }

shows 'Failed to connect' get http://www.shop.test/
cat > "$work/web.conf" << 'END'
server { location / { return 200 '$host $request_uri $http_x_forwarded_proto $http_x_forwarded_for'; } }
END
k create configmap web --from-file="$work/web.conf"
k apply -f - << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      volumes: [{name: web, configMap: {name: web}}]
      containers:
      - {name: c, image: "nginx:1.23", readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}, volumeMounts: [{name: web, mountPath: /etc/nginx/conf.d}]}
END
k expose deployment web --port=80
background squatter node-2 python3 -c 'import socket, time; held = socket.create_server(("", 80), reuse_port=True); time.sleep(900)'
eventually 30 shows ':80 ' lab exec node-2 -- ss -Hltn
k create ingress web --rule='www.shop.test/*=web:80,tls=tls'
event InvalidCertificate 'Secret tls: it does not exist'
certificate
server=${CARAVEL_SERVERS#https://} && server=${server%%:*}
eventually 90 shows "www.shop.test /a?b https $server" get -H 'X-Forwarded-For: 192.0.2.1' 'https://www.shop.test/a?b'
is "$(get -o /dev/null -w '%{http_version}' https://www.shop.test/)" 2
is "$(get -w '%{http_code} %{redirect_url}' 'http://www.shop.test/a?b')" '308 https://www.shop.test/a?b'
is "$(code http://www.shop.test/.well-known/acme-challenge/x) $(code http://other.test/)" '200 404'
shows 'Caravel Ingress default certificate' get --insecure --verbose https://other.test/
watch_shows 30 "$node" k get ingress web
certificate
eventually 30 get -f https://www.shop.test/
ok "an Ingress without a class is served over HTTPS, and a new certificate is used at once"

k create ingress bare --rule='bare.shop.test/*=web:80,tls'
eventually 30 gives 308 code http://bare.shop.test/
is "$(code -H 'X-Forwarded-Proto: https' http://bare.shop.test/) $(code http://bare.shop.test/.well-known/acme-challenge/x)" '200 200'
k annotate ingress bare ingress.caravel.io/ssl-redirect=false
eventually 30 gives 200 code http://bare.shop.test/
k delete ingress bare
ok "a host under tls is redirected without a Secret too, unless it opts out"

event IngressPortUnavailable 'not served on port 80'
shows Forbidden kubectl get --raw /caravel/v1/ingress-certificates
kubectl create namespace "$NS-other"
shows 'Warning: host www.shop.test is not served' kubectl -n "$NS-other" create ingress thief --rule='www.shop.test/x=web:80'
event HostConflict 'host www.shop.test is not served'
is "$(code https://www.shop.test/x)" 200
k annotate ingress web "ingress.caravel.io/shared-with=$NS-other"
eventually 30 shows 503 code https://www.shop.test/x
ok "a taken port and a taken host are reported, an owner shares its host, and only nodes get the keys"

background backend server-1 "${probes[@]}" backend
k apply -f - << END
apiVersion: v1
kind: Service
metadata: {name: odd}
spec: {ports: [{name: http, port: 80}, {name: grpc, port: 81}, {name: loop, port: 82}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: odd, labels: {kubernetes.io/service-name: odd}}
addressType: IPv4
ports: [{name: http, port: 18080}, {name: grpc, port: 18081}]
endpoints: [{addresses: [$server]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: loop, labels: {kubernetes.io/service-name: odd}}
addressType: IPv4
ports: [{name: loop, port: 80}]
endpoints: [{addresses: [$node]}]
END
k create ingress odd --rule='odd.shop.test/*=odd:http,tls=tls' --rule='odd.shop.test/Echo*=odd:grpc' --rule='odd.shop.test/none*=none:80' \
  --rule='odd.shop.test/loop=odd:loop' --annotation=ingress.caravel.io/{ssl-redirect=false,timeout-seconds=3,max-body-size=1Ki,access-log=true,typo=1}
head='HTTP/1.1\r\nHost: odd.shop.test\r\n'
eventually 30 shows 'ONE TWO' outside "${probes[@]}" grpc "$node" odd.shop.test "$work/tls.crt"
is "$(raw "GET / ${head}Connection: upgrade\r\nUpgrade: websocket\r\n\r\n" 'hello\n')" 'HTTP/1.1 101 Switching Protocols HELLO'
is "$(for path in hang drop none loop; do code "http://odd.shop.test/$path" && echo; done | xargs)" '504 502 503 508'
has "$(raw "POST / ${head}Content-Length: 2000\r\n\r\n")" 413
has "$(raw "POST / ${head}Transfer-Encoding: chunked\r\n\r\n7d0\r\n$(printf %2000s '')\r\n")" 413
has "$(raw "POST / ${head}Content-Length: 1\r\nContent-Length: 2\r\n\r\nab")" 400
has "$(raw "POST / ${head}Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n")" 400
has "$(raw "GET /a/..%2Fhang $head\r\n")" 400
is "$(raw 'GET / HTTP/1.1\r\nHo')" closed
event InvalidAnnotation 'typo: "1": unknown annotation'
event BackendNotFound 'Service none does not exist'
grep -q "ingress=$NS/odd .*status=504" "$LAB/logs/node-1.log"
ok "gRPC and WebSocket pass; hung backends and slow, large and ambiguous requests get their errors"
end_of_main_path

k rollout status deployment web --timeout=90s
# shellcheck disable=SC2016
background load server-1 sh -c 'while [ ! -e "$0/stop" ]; do "$@"; done > "$0/codes" 2>&1' "$work" \
  "${curl[@]}" -o /dev/null -w '%{http_code}\n' --rate 50/s 'https://www.shop.test/[1-20]'
load=$!
k rollout restart deployment web
k annotate ingress web ingress.caravel.io/timeout-seconds=30
k rollout status deployment web --timeout=120s
# With other settings on record, the daemon replaces the proxy as it does after an upgrade.
proxy() { lab exec node-1 -- cat /run/caravel/ingress.pid; }
before=$(proxy)
lab exec node-1 -- truncate -s 0 /run/caravel/ingress.args
eventually 60 grep -q 'received a shutdown signal' "$LAB/logs/node-1.log"
eventually 60 test ! -e "/proc/${before%% *}"
differs "$before" proxy
lab kill node-1
is "$(code https://www.shop.test/)" 200
lab start node-1
touch "$work/stop"
wait $load
is "$(sort -u "$work/codes")" 200
ok "all $(wc -l < "$work/codes") requests passed a rollout, a changed Ingress, a new proxy and a dead daemon"

kubectl delete namespace "$NS-other" --wait=false
k delete ingress --all
eventually 60 shows 'Failed to connect' get http://www.shop.test/
ok "the ports are closed after the last Ingress"
