#!/usr/bin/env bash
# What an administrator sets on IngressClasses: an alias, trusted proxies, the PROXY protocol and ExternalName. And the proxy's
# identity for NetworkPolicies, over a direct route (node-3) and a tunnel (node-2).
# seconds: 30
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 3 --segments 2
address() { kubectl get node "$1" --output 'jsonpath={.status.addresses[0].address}'; }
near=$(address node-3) far=$(address node-2) client=${CARAVEL_SERVERS#https://} && client=${client%%:*}
get() { lab exec server-1 -- curl -sS --noproxy '*' --max-time 10 "${@:2}" "http://$1/cgi-bin/who"; } # ADDRESS [OPTIONS OF CURL]
setting() { kubectl annotate --overwrite ingressclass caravel "ingress.caravel.io/$1"; }
# shellcheck disable=SC2016
kubectl create configmap who --from-literal=who='#!/bin/sh
printf "Content-Type: text/plain\n\n%s %s %s" "$HTTP_X_FORWARDED_FOR" "$HTTP_X_FORWARDED_PROTO" "$HTTP_X_FORWARDED_USER"' > /dev/null
kubectl run web --image=busybox:1.36 --port=80 --override-type=strategic --overrides='{"spec": {"nodeName": "node-1",
  "volumes": [{"name": "who", "configMap": {"name": "who", "defaultMode": 493}}],
  "containers": [{"name": "web", "volumeMounts": [{"name": "who", "mountPath": "/www/cgi-bin"}]}]}}' -- httpd -f -h /www > /dev/null
kubectl expose pod web --type=NodePort > /dev/null

shows 'there is no IngressClass "nginx"' kubectl create ingress web --class=nginx --rule='/*=web:80'
kubectl create -f - <<< '---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: nginx}, spec: {controller: caravel.io/ingress}}'
eventually 90 gives "$client http " get "$near"
watch_shows 30 "$near" kubectl get ingress web
is "$(get "$near" --http1.0 --header Host:)" "$client http "
ok "an Ingress is served once its class names the built-in controller, also without a Host header"

claims=(--header 'X-Forwarded-For: 192.0.2.1, 198.51.100.7' --header 'X-Forwarded-Proto: https' --header 'X-Forwarded-User: ada')
is "$(get "$near" "${claims[@]}")" "$client http "
shows 'Warning: annotation ingress.caravel.io/trusted-proxies is ignored: "all" is not' setting trusted-proxies=all
setting "trusted-proxies=$client"
eventually 30 gives '198.51.100.7 https ada' get "$near" "${claims[@]}"
setting trusted-proxies-
setting "proxy-protocol=$client/32"
proxied() {
  lab exec server-1 -- bash -c "exec 3<> /dev/tcp/$near/80
    printf 'PROXY TCP4 203.0.113.9 $near 999 443\r\nGET /cgi-bin/who HTTP/1.0\r\n\r\n' >&3 && timeout 10 cat <&3"
}
eventually 30 shows '203.0.113.9 https' proxied
shows 'curl: (5' get "$near"
setting proxy-protocol-
eventually 30 shows '400 Bad Request' proxied
ok "only the listed proxies are believed, by their headers or by the PROXY protocol"

kubectl create namespace other > /dev/null
external() { # NAME TARGET
  kubectl --namespace other create service externalname "$1" --external-name "$2" > /dev/null
  kubectl --namespace other create ingress "$1" --rule="$1.test/*=$1:80" > /dev/null
}
external inside web.default.svc.cluster.local
external loopback localhost
eventually 60 shows 'ExternalName backends are not allowed' get "$near" --header 'Host: inside.test'
watch_shows 30 allow-external-name kubectl get events --namespace other
setting allow-external-name=true
eventually 30 gives "$client http " get "$near" --header 'Host: inside.test'
eventually 30 shows 'has no usable address' get "$near" --header 'Host: loopback.test'
kubectl delete namespace other --wait=false > /dev/null
ok "an ExternalName is followed only behind its switch, and never to the node's loopback"

admit() { # LABEL'S VALUE
  echo "---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {podSelector: {}, ingress: [{from: [
    {namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: $1}}}]}]}}" | kubectl apply -f - > /dev/null
}
port=$(kubectl get service web --output 'jsonpath={.spec.ports[0].nodePort}')
lab exec server-1 -- sh -c 'echo 255 > /proc/sys/net/ipv4/ip_default_ttl'
eventually 30 get "$near:$port" --fail
admit another
own=$(address node-1)
for node in "$near" "$own"; do eventually 60 shows 'timed out' get "$node" --max-time 1; done
# Probes and the API server's connections pass, also where the host's default TTL is the proxy's.
lab exec node-1 -- sh -c 'echo 255 > /proc/sys/net/ipv4/ip_default_ttl'
kubectl get --raw /api/v1/namespaces/default/pods/web/proxy/cgi-bin/who > /dev/null
admit traefik
for node in "$near" "$own"; do eventually 60 gives "$client http " get "$node"; done
setting serve-traefik-class=false
eventually 60 shows 'timed out' get "$own" --max-time 1
admit caravel-ingress
eventually 60 shows 'ttl 254' lab exec node-1 -- nft list table ip caravel-policy
for node in "$near" "$far" "$own"; do eventually 60 gives "$client http " get "$node"; done
for node in "$near" "$own"; do shows 'timed out' get "$node:$port" --max-time 1; done
ok "a policy blocks or admits the proxies of all nodes, and does not admit the clients of a node port"

kubectl delete ingressclass nginx > /dev/null
eventually 60 gives '' kubectl get ingress web --output 'jsonpath={.status.loadBalancer.ingress}'
eventually 60 shows 'Failed to connect' get "$near"
ok "without its class, the Ingress loses its addresses and is not served"
