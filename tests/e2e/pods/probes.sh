#!/usr/bin/env bash
# Probes: unusual TLS, HTTP/2 and gRPC, redirects, and commands that time out.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
work=$(mktemp -d)
trap 'rm -rf "$work"; kubectl delete namespace "$NS" --wait=false > /dev/null' EXIT
openssl req -x509 -nodes -subj /CN=web -newkey ec -pkeyopt ec_paramgen_curve:secp521r1 -keyout "$work/key" -out "$work/crt" 2> /dev/null
server() { echo "server { listen $1 ssl; ssl_certificate conf.d/crt; ssl_certificate_key conf.d/key; $2 return 200; }"; }
k create secret generic site --from-file="$work/key" --from-file="$work/crt" --from-literal="a.conf=$(
  server 441 'ssl_protocols TLSv1.2; ssl_ciphers ECDHE-ECDSA-AES256-SHA; ssl_ecdh_curve secp521r1;'
  server 442 'ssl_protocols TLSv1.3;')" > /dev/null
image=nginx:1.23 pod https 'volumeMounts: [{name: site, mountPath: /etc/nginx/conf.d}],
    startupProbe: {httpGet: {scheme: HTTPS, port: 441}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 60},
    readinessProbe: {httpGet: {scheme: HTTPS, port: 442}, periodSeconds: 1, timeoutSeconds: 10}' \
  'volumes: [{name: site, secret: {secretName: site}}]'
pod probed 'command: [sh, -c, "while :; do sleep 1; done"], readinessProbe: {periodSeconds: 1, exec: {command: [sh, -c,
    "echo >> /probes; (setsid sleep 777 &); sleep 777 | cat; true"]}}'
pod forking "$idle"', readinessProbe: {exec: {command: [sh, -c, "sleep 778 &"]}}'
pod redirected 'startupProbe: {httpGet: {port: 81}, periodSeconds: 1, failureThreshold: 60}, command: [sh, -c,
    "while :; do printf \"HTTP/1.0 302 Found\\r\\nLocation: http://elsewhere.invalid/\\r\\n\\r\\nmoved\" | nc -l -p 81; done"]'
# The probe stops the container, whose hook outlasts the grace period and answers the stop signal.
pod overdue 'command: [sh, -c, "mkfifo /signal; trap \"echo > /signal\" TERM; touch /up; while :; do sleep 9 & wait; done"],
    livenessProbe: {exec: {command: [test, "!", -e, /up]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1, terminationGracePeriodSeconds: 4},
    lifecycle: {preStop: {exec: {command: [sh, -c, "read line < /signal; sleep 0.3; echo hook lives > /proc/1/fd/1"]}}}'

mkdir "$work/h2"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=probed -keyout "$work/h2/key" -out "$work/h2/cert" 2> /dev/null
echo 'events {} http { server { listen 80 http2; return 200; }
  server { listen 443 ssl http2; ssl_certificate /conf/cert; ssl_certificate_key /conf/key; add_header grpc-status 12; return 200; } }' > "$work/h2/nginx"
k create secret generic conf --from-file="$work/h2" > /dev/null
image=nginx:1.23 pod h2 'command: [nginx, -c, /conf/nginx, -g, "daemon off;"], volumeMounts: [{name: conf, mountPath: /conf}],
    startupProbe: {httpGet: {port: 80, protocol: HTTP2}, periodSeconds: 1, failureThreshold: 100},
    readinessProbe: {grpc: {port: 443, mode: TLS}, periodSeconds: 1}' 'volumes: [{name: conf, projected: {sources: [{secret: {name: conf}}]}}]'

ready https
ok 'HTTPS probes: P-521, and a CBC cipher suite'
watch_shows 60 'does not implement the grpc health protocol' k get events --field-selector involvedObject.name=h2
ok "probes reach servers that speak only HTTP/2, or gRPC with TLS"
ready forking
ok 'a probe that exits in time succeeds, although its child holds the output open'
ready redirected
watch_shows 30 'Probe terminated redirects, Response body: moved' k get events --field-selector reason=ProbeWarning
ok "the redirect is reported"

# shellcheck disable=SC2016 # for the container's shell
eventually 60 k exec probed -- sh -c '[ "$(wc -l < /probes)" -ge 5 ]'
processes=$(k exec probed -- ps -o args)
(($(grep -c '^sleep 777' <<< "$processes" || true) <= 4)) || die 'timed-out probes leave processes behind'
ok 'a timed-out probe is killed with its children'
eventually 90 shows 'hook lives' k logs overdue --previous
ok 'a preStop hook runs on beside the stop signal'
