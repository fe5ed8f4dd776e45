#!/usr/bin/env bash
# Pebble, a private CA inside the lab, issues and renews certificates for an Ingress and a Gateway. It remembers every proof, as public
# CAs do, so another namespace would get them for nothing. The unit tests of control/acme have rate limits and renewal information.
# seconds: 30
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
command -v pebble > /dev/null || skip "pebble is not installed"
own_lab --nodes 2 --load-balancer-pool
group=gateway.networking.k8s.io
for names in GatewayClass:gatewayclasses:Cluster Gateway:gateways:Namespaced; do
  IFS=: read -r kind plural scope <<< "$names"
  cat << END
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.$group, annotations: {api-approved.kubernetes.io: unapproved}}
spec:
  group: $group
  scope: $scope
  names: {kind: $kind, plural: $plural}
  versions:
  - {name: v1, served: true, storage: true, subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
done | kubectl create -f - > /dev/null

challenges=.well-known/acme-challenge
kubectl run web --image=busybox:1.36 --port 80 --expose -- \
  sh -c "mkdir -p /www/$challenges && echo pod | tee /www/index.html > /www/$challenges/foreign && exec httpd -f -h /www" > /dev/null
kubectl create secret generic manual --from-literal tls.crt=mine > /dev/null
kubectl create ingress web --annotation caravel.io/acme=true --rule 'a.test/*=web:80,tls=web' --rule 'b.test/*=web:80,tls=web' \
  --rule '*.wild.test/*=web:80,tls=web' --rule 'manual.test/*=web:80,tls=manual' > /dev/null
watch_shows 60 'AcmeNotConfigured: the cluster has no ACME account' events_of web
ok "without an account, an event says what to do"

on_server() { lab exec server-1 -- "$@"; }
get() { on_server curl -sS --noproxy '*' --max-time 5 "$@"; }
node_address() { kubectl get node "$1" --output 'jsonpath={.status.addresses[?(@.type=="InternalIP")].address}'; }
node_1=$(node_address node-1) node_2=$(node_address node-2)
for node in "$node_1" "$node_2"; do
  eventually 60 gives pod get --header 'Host: a.test' "http://$node/$challenges/foreign"
done
ok "a challenge of another client reaches the pod"
kubectl annotate ingress web nginx.ingress.kubernetes.io/allowlist-source-range=192.0.2.1/32 > /dev/null

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=pebble -addext subjectAltName=IP:127.0.0.1 \
  -keyout "$work/pebble.key" -out "$work/pebble.crt" 2> /dev/null
openssl rand -hex 32 > "$work/eab"
cat > "$work/pebble.json" << END
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80,
  "certificate": "$work/pebble.crt", "privateKey": "$work/pebble.key", "certificateValidityPeriod": 30,
  "externalAccountBindingRequired": true, "externalAccountMACKeys": {"lab": "$(< "$work/eab")"}}}
END
# They end with the lab. Every name that is not added resolves to the server, where port 80 is closed.
on_server pebble-challtestsrv -dns01 127.0.0.1:8053 -management 127.0.0.1:8055 -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' \
  > "$LAB/logs/pebble-dns.log" 2>&1 &
on_server env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=100 \
  pebble -config "$work/pebble.json" -dnsserver 127.0.0.1:8053 > "$LAB/logs/pebble.log" 2>&1 &
resolve() { eventually 60 get --fail --data "{\"host\": \"$1\", \"addresses\": [\"$2\"]}" http://127.0.0.1:8055/add-a; } # HOST ADDRESS
resolve a.test "$node_1"
resolve b.test "$node_2"
eventually 60 get --fail --cacert "$work/pebble.crt" --output "$work/root.crt" https://127.0.0.1:15000/roots/0

lab stop server-1
on_server sh -c 'cat >> /etc/caravel/config.yaml' << END
acme-directory: https://127.0.0.1:14000/dir
acme-email: admin@example.com
acme-ca-file: $work/pebble.crt
acme-eab-key-id: lab
acme-eab-key-file: $work/eab
END
lab start server-1
eventually 60 kubectl get --raw /readyz
gateway() { # NAMESPACE HOST...
  local host listeners
  for host in "${@:2}"; do
    listeners+="{name: $host, hostname: $host, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: $host}]}},"
  done
  kubectl create namespace "$1" > /dev/null
  kubectl -n "$1" create -f - > /dev/null <<< "apiVersion: $group/v1
kind: Gateway
metadata: {name: public, annotations: {caravel.io/acme: 'true'}}
spec: {gatewayClassName: caravel, listeners: [$listeners]}"
}
gateway shop shop.test # Its first order fails while that of the Ingress runs.
# After a failed order, which a stalled machine can cause, the back-off is longer than this test.
or_retry() { # NAMESPACE KIND NAME COMMAND...
  "${@:4}" && return
  if shows CertificateFailed events_of "$3" -n "$1"; then
    kubectl -n "$1" annotate --overwrite "$2" "$3" caravel.io/acme-retry=$((SECONDS / 20))
  fi
  false
}
trusted() { # STATUS HOST ADDRESS
  gives "$1" get --cacert "$work/root.crt" --resolve "$2:443:$3" "https://$2/" --output /dev/null --write-out '%{http_code}'
}
eventually 120 or_retry default ingress web trusted 403 a.test "$node_2"
ok "both nodes answered their challenge before the allow list, and the certificate is trusted"
certificate() { kubectl get secret web --output 'jsonpath={.data.tls\.crt}'; }
first=$(certificate)
for event in 'CertificateIssued: Secret web: issued for a.test, b.test' 'WildcardNotSupported: *.wild.test' \
  'SecretNotManaged: Secret manual: somebody else created it'; do
  watch_shows 60 "$event" events_of web
done
is "$(kubectl get secret manual --output 'jsonpath={.data}')" '{"tls.crt":"bWluZQ=="}'
ok "a wildcard and a person's Secret get events"

kubectl -n shop wait gateway public --for=condition=Programmed --timeout=60s > /dev/null
shop=$(kubectl -n shop get gateway public --output 'jsonpath={.status.addresses[0].value}')
watch_shows 60 'CertificateFailed: Secret shop.test: the CA cannot validate shop.test: connection' events_of public -n shop
resolve shop.test "$shop"
eventually 60 shows 404 get "http://$shop/"
eventually 120 or_retry shop gateway public trusted 404 shop.test "$shop"
ok "a failure has the CA's reason, and after a retry a Gateway with only an HTTPS listener has its certificate"

gateway other a.test shop.test
watch_shows 60 'HostNotOwned: a.test gets no certificate' events_of public -n other
watch_shows 60 'HostNotOwned: shop.test gets no certificate' events_of public -n other
# A namespace notices by itself within 15 s that another has released a host. An edit makes that quicker.
other_hears() { # TEXT
  shows "$1" events_of public -n other && return
  kubectl -n other annotate --overwrite gateway public edited=$((SECONDS / 2))
  false
}
kubectl -n shop annotate gateway public caravel.io/acme- > /dev/null
eventually 90 other_hears 'shop.test gets no certificate: a Gateway or route of another namespace named it first'
# Now nobody has the host, and it still resolves to the first Gateway. At a closed port, Pebble would wait for 15 s.
kubectl -n shop patch gateway public --type merge --patch 'spec: {listeners: [{name: http, port: 80, protocol: HTTP}]}' > /dev/null
eventually 90 other_hears 'CertificateFailed: Secret shop.test: the CA cannot validate shop.test'
gives '' kubectl -n other get secrets --output name
ok "another namespace gets neither host, not from a Gateway without the annotation, and not by the account's earlier proof"

series=$(kubectl get --raw /metrics | grep -E '^caravel_(acme|site)_')
has "$series" 'caravel_acme_order_failing{namespace="other",secret="shop.test"} 1'
has "$series" 'caravel_site_certificate_expiration_timestamp_seconds{namespace="default",secret="web"}'
has "$series" 'caravel_site_certificate_overdue_timestamp_seconds{namespace="default",secret="web"}'
has "$(on_server "$CARAVEL" doctor || true)" 'Secret other/shop.test gets no new certificate: the CA cannot validate shop.test'
ok "metrics have the certificates, and they and doctor name the failing order"

eventually 120 or_retry default ingress web differs "$first" certificate
eventually 120 or_retry default ingress web trusted 403 b.test "$node_1"
ok "a certificate for 30 seconds is renewed"
