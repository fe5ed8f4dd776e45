#!/usr/bin/env bash
# An APIService whose server demands the front proxy's certificate: identity, discovery, OpenAPI, trust and availability.
# seconds: 35
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
trap 'kubectl delete apiservice v1.wishes.example.com --ignore-not-found; kubectl delete namespace "$NS" --wait=false; rm -rf "$work"' EXIT
root=/apis/wishes.example.com/v1

certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 "$@" 2> /dev/null; }
certificate -subj /CN=ca -keyout "$work/ca.key" -out "$work/ca.crt"
certificate -subj /CN=wishes -CA "$work/ca.crt" -CAkey "$work/ca.key" -keyout "$work/tls.key" -out "$work/tls.crt" \
  -addext "subjectAltName=DNS:wishes.$NS.svc" -addext basicConstraints=CA:FALSE
kubectl -n kube-system get configmap extension-apiserver-authentication \
  -o jsonpath='{.data.requestheader-client-ca-file}' > "$work/proxy.crt"
cat > "$work/wishes.conf" << END
server {
  listen 8443 ssl;
  ssl_certificate conf.d/tls.crt;
  ssl_certificate_key conf.d/tls.key;
  ssl_client_certificate conf.d/proxy.crt;
  ssl_verify_client on;
  default_type application/json;
  location = $root { return 200 '{"resources":[{"name":"wishes","shortNames":["ws"],"namespaced":true,"kind":"Wish","verbs":["list","delete"]}]}'; }
  location = /openapi/v2 { return 200 '{"paths":{"$root/wishes":{}}}'; }
  location = $root/namespaces/$NS-doomed/wishes { return 200 '{"items":[{"metadata":{"name":"stubborn"}}]}'; }
  location ~ ^$root/namespaces/(?!$NS(-doomed)?/) { return 200 '{"items":[]}'; }
  location = /openapi/v3$root { return 200 '{"openapi":"3.0.0","info":{"title":"wishes"}}'; }
  location $root/ { return 200 'user=\$http_x_remote_user extra=\$http_x_remote_extra_x token=\$http_authorization.'; }
}
END
k create secret generic wishes --from-file="$work"
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: wishes, labels: {app: wishes}}
spec:
  volumes: [{name: conf, secret: {secretName: wishes}}]
  containers: [{name: c, image: "nginx:1.23", volumeMounts: [{name: conf, mountPath: /etc/nginx/conf.d}]}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.wishes.example.com}
spec:
  group: wishes.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 10
  caBundle: $(base64 -w0 "$work/ca.crt")
  service: {namespace: $NS, name: wishes}
END
state() { kubectl get apiservice v1.wishes.example.com; }
watch_shows 30 'False (ServiceNotFound)' state
shows 'is not available: service/' "$CARAVEL" doctor
k expose pod wishes --port=443 --target-port=8443
watch_shows 90 True state
shows ' ws ' kubectl api-resources --api-group=wishes.example.com
shows "${root#/}" kubectl get --raw /openapi/v3
shows '"title":"wishes"' kubectl get --raw "/openapi/v3$root"
shows "$root/wishes" kubectl get --raw /openapi/v2
ok "an extension server's kinds are in discovery and OpenAPI"

kubectl create namespace "$NS-doomed"
kubectl create namespace "$NS-empty"
kubectl delete namespace "$NS-doomed" --wait=false
watch_shows 30 'wishes of wishes.example.com/v1: some objects remain' kubectl get namespace "$NS-doomed" -o json
kubectl delete namespace "$NS-empty" --timeout=60s
ok "a namespace stays while the extension server has objects in it"

token=$(k create token default)
server=$(kubectl config view --minify -o jsonpath='{.clusters[0].cluster.server}')
ask() { curl -sk --noproxy '*' --path-as-is -H "Authorization: Bearer $token" -H 'X-Remote-Extra-X: forged' "$server$root/namespaces/$NS/$1"; }
shows Forbidden ask wishes
k apply -f - <<< '{"apiVersion":"rbac.authorization.k8s.io/v1","kind":"Role","metadata":{"name":"wish"},
  "rules":[{"apiGroups":["wishes.example.com"],"resources":["*"],"verbs":["get","list"]}]}'
k create rolebinding wish --role=wish --serviceaccount="$NS:default"
is "$(ask wishes)" "user=system:serviceaccount:$NS:default extra= token=."
shows 'not found' ask wishes/a/b/../../../../other/wishes
ok "it is told the authorized user, and nothing that the client claims"

kubectl patch apiservice v1.wishes.example.com -p "{\"spec\":{\"caBundle\":\"$(base64 -w0 "$work/proxy.crt")\"}}"
watch_shows 30 'False (FailedDiscoveryCheck)' state
shows ServiceUnavailable ask wishes
eventually 60 shows Local kubectl get apiservice v1beta1.metrics.k8s.io
ok "a server with the wrong certificate is unavailable, and the built-in APIs are Local"

watch_shows 90 'v1.wishes.example.com is unavailable' kubectl get namespace "$NS-doomed" -o json
kubectl delete apiservice v1.wishes.example.com
kubectl wait --for=delete "namespace/$NS-doomed" --timeout=30s
ok "an unavailable server keeps the namespace until its APIService is deleted"
