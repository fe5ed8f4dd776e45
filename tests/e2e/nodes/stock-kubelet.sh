#!/usr/bin/env bash
# Follows docs/operate/stock-kubelet.md with the real kubeadm, kubelet, kube-proxy and containerd, and joins again during a CA rotation.
# long: 120
# tags: own-lab heavy
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/migration/machines.bash
source "$(dirname "${BASH_SOURCE[0]}")/../migration/machines.bash"
own_lab --nodes 2 --cni bridge
host=node-2 socket=/run/containerd/containerd.sock
start_machines $host
kubectl delete node $host > /dev/null
ln "$work/programs"/{containerd*,ctr} "$work/$host/bin"
containerd_config /etc/cni/net.d | write $host /etc/containerd/config.toml
printf '[Service]\nExecStart=/usr/local/bin/containerd\n' | write $host /etc/systemd/system/containerd.service
inside $host systemctl enable --now containerd
import_images $host ctr $socket "$IMAGES/nginx.tar"
# The lab's own settings are a drop-in. DNS and authentication must come from the cluster.
{ kubelet_config $socket | grep -vE '^(cluster|authentication)' && echo 'cgroupDriver: cgroupfs'; } | write $host /etc/kubelet.d/lab.conf
write $host /etc/systemd/system/kubelet.service << 'END'
[Service]
ExecStart=/usr/local/bin/kubelet --config /var/lib/kubelet/config.yaml --config-dir /etc/kubelet.d --kubeconfig /etc/kubernetes/kubelet.conf \
  --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf $(cut -d '"' -f 2 /var/lib/kubelet/kubeadm-flags.env)
END
inside $host systemctl enable kubelet

doctor() { "$CARAVEL" doctor "$@" 2>&1; }
anonymous() { lab exec server-1 -- curl -sk --noproxy '*' -o /dev/null -w '%{http_code}' "$CARAVEL_SERVERS$1"; }
range() { kubectl get node "$1" --output 'jsonpath={.spec.podCIDR}'; }
run() { kubectl run "$1" --image=busybox:1.36 --port=80 --overrides="{\"spec\": {\"nodeName\": \"$2\"${3:-}}}" -- sh -c 'echo hello; exec httpd -f -h /etc'; }
join() { # COMMAND
  local -a words
  read -ra words <<< "$1"
  logged join inside $host "${words[@]}" --ignore-preflight-errors=SystemVerification,Swap
  eventually 60 kubectl wait node/$host --for='jsonpath={.spec.podCIDR}'
  # What a network add-on would do.
  bridge_config "$(range $host)" | write $host /etc/cni/net.d/10-pods.conflist
  inside $host ip route replace "$(range node-1)" via "$(address node-1)"
  lab exec node-1 -- ip route replace "$(range $host)" via "$(address $host)"
  kubectl wait node/$host --for=condition=Ready --timeout=120s > /dev/null
}
approve() {
  eventually 60 shows "requests a serving certificate for $host, $(address $host)" doctor
  kubectl certificate approve "$({ doctor || true; } | grep -oE 'approve csr-[a-z0-9]+' | cut -d ' ' -f 2)" > /dev/null
  eventually 60 api "/api/v1/nodes/$host/proxy/healthz"
}

info=/api/v1/namespaces/kube-public/configmaps/cluster-info
gives 403 anonymous $info
lacks kubeadm: kubectl get clusterrolebindings,rolebindings --all-namespaces --output name
inside $host sh -c 'umask 077; cat > /etc/admin.conf' < <(sed "s|server: .*|server: $CARAVEL_SERVERS|" "$KUBECONFIG")
join "$(inside $host kubeadm token create --print-join-command --kubeconfig /etc/admin.conf)"
gives 200 anonymous $info
brief=$("$CARAVEL" token create --kubeadm --ttl 1m | cut -d ' ' -f 5)
ok "kubeadm's own token opens the cluster, and its command joins a kubelet"

run stock $host > /dev/null
run own node-1 > /dev/null
run host $host ', "hostNetwork": true' > /dev/null
kubectl wait pods --all --for=condition=Ready --timeout=120s > /dev/null
shows 'kubectl certificate approve' kubectl logs stock
approve
gives hello kubectl logs stock
gives stock kubectl exec stock -- hostname
eventually 90 shows stock kubectl top pod stock
ok 'logs, exec and metrics work once the serving certificate is approved, and the error says so until then'

# No registry has kube-proxy's image here, so its container runs the machine's program. The flags leave the real machine's kernel alone.
flags='--conntrack-max-per-core=0, --conntrack-tcp-timeout-established=0, --conntrack-tcp-timeout-close-wait=0'
sed -n '/^   apiVersion: v1/,/^$/s/^   //p' "$here/../../../docs/operate/stock-kubelet.md" | head -n -1 |
  sed -e 's|image: .*|image: "busybox:1.36"|' -e "s|\[kube-proxy,|[chroot, /host, /usr/local/bin/kube-proxy, $flags,|" \
    -e 's|^  volumes:|&\n  - {name: host, hostPath: {path: /}}|' -e 's|^    volumeMounts:|&\n    - {name: host, mountPath: /host}|' |
  write $host /etc/kubernetes/manifests/kube-proxy.yaml
for pod in stock own; do kubectl expose pod $pod > /dev/null; done
eventually 90 shows "Caches are synced" kubectl -n kube-system logs kube-proxy-$host
eventually 120 gives own kubectl exec stock -- timeout 5 wget -qO- http://own/hostname
eventually 30 gives stock kubectl exec own -- timeout 5 wget -qO- http://stock/hostname
kubectl create ingress site --rule='site.test/*=stock:80' > /dev/null
eventually 30 gives "$(address node-1)" kubectl get ingress site --output 'jsonpath={.status.loadBalancer.ingress[*].ip}'
eventually 30 gives stock lab exec server-1 -- curl -s --noproxy '*' -m 5 -H 'Host: site.test' "http://$(address node-1)/hostname"
ok 'Services, DNS and an Ingress reach across both kinds of node'

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=hook \
  -addext subjectAltName=DNS:hook.default.svc -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
# A response in v1beta1 need not repeat the request's uid, so nginx can be the webhook.
cat > "$work/hook.conf" << 'END'
server {
  listen 8443 ssl;
  ssl_certificate conf.d/tls.crt;
  ssl_certificate_key conf.d/tls.key;
  default_type application/json;
  location / { return 200 '{"response": {"allowed": true, "warnings": ["reviewed in a pod"]}}'; }
}
END
kubectl create secret generic hook --from-file="$work"/{tls.key,tls.crt,hook.conf} > /dev/null
kubectl apply -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: hook, labels: {app: hook}}
spec:
  nodeName: $host
  volumes: [{name: hook, secret: {secretName: hook}}]
  containers: [{name: c, image: "nginx:1.23", volumeMounts: [{name: hook, mountPath: /etc/nginx/conf.d}]}]
---
{apiVersion: v1, kind: Service, metadata: {name: hook}, spec: {selector: {app: hook}, ports: [{port: 443, targetPort: 8443}]}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook}
webhooks:
- name: hook.example.com
  sideEffects: None
  admissionReviewVersions: [v1beta1]
  rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [resourcequotas]}]
  clientConfig: {service: {namespace: default, name: hook}, caBundle: $(base64 -w0 "$work/tls.crt")}
END
eventually 90 shows 'each server needs a route' kubectl create quota a --dry-run=server
shows 'each server needs a route' api /api/v1/namespaces/default/pods/stock/proxy/hostname
gives $host api /api/v1/namespaces/default/pods/host/proxy/hostname
lab exec server-1 -- ip route add "$(range $host)" via "$(address $host)"
eventually 30 shows 'reviewed in a pod' kubectl create quota a --dry-run=server
for kind in pods services; do gives stock api /api/v1/namespaces/default/$kind/stock/proxy/hostname; done
kubectl delete validatingwebhookconfiguration hook > /dev/null
ok 'a server with a route calls webhooks and proxies to pods there, and one without says what it needs'

kubectl create -f - > /dev/null << END
{apiVersion: v1, kind: Node, metadata: {name: wrong},
  status: {addresses: [{type: InternalIP, address: $(address server-1)}], daemonEndpoints: {kubeletEndpoint: {Port: 6443}}}}
END
shows "is not that node's" api /api/v1/nodes/wrong/proxy/version
kubectl delete node wrong > /dev/null
ok "the proxy of a Node that reports a server's address does not reach that server"

shows 'cannot search logs' "$CARAVEL" logs
shows 'does not scrape its pods' api /apis/custom.metrics.k8s.io/v1beta1/namespaces/default/pods/stock/requests
shows 'skip: it is a stock kubelet' "$CARAVEL" upgrade apply --dry-run "$CARAVEL"
report=$(doctor --network --image busybox:1.36) || die "$report"
has "$report" "$host: a stock kubelet has no Ingress proxy"
has "$report" 'nothing is wrong'
ok 'doctor finds nothing wrong, and the features that the node lacks say so'

shows 'stock kubelets must join again' "$CARAVEL" certificate rotate-ca
server=$(sed -n 's/^ *server: //p' "$KUBECONFIG")
export KUBECONFIG=$LAB/rotated.yaml
lab exec server-1 -- cat /etc/caravel/kubeconfig.yaml | sed "s|server: .*|server: $server|" > "$KUBECONFIG"
gives hello kubectl logs stock
shows "kubectl annotate node NAME caravel.io/trusted-cas=" "$CARAVEL" certificate rotate-ca --finish
kubectl drain $host --force --grace-period=1 --timeout=120s &> /dev/null
logged reset inside $host kubeadm reset --force
inside $host ip link delete cni0
command=$("$CARAVEL" token create --kubeadm)
token=$(cut -d ' ' -f 5 <<< "$command")
grep -v client- "$KUBECONFIG" > "$work/no-user.yaml"
for name in $host node-1 server-1; do
  pem=$(openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj "/O=system:nodes/CN=system:node:$name" 2> /dev/null | base64 -w0)
  kubectl --kubeconfig "$work/no-user.yaml" --token "$token" create --validate=false -f - > /dev/null << END
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: $name},
  spec: {signerName: kubernetes.io/kube-apiserver-client-kubelet, usages: [digital signature, client auth], request: $pem}}
END
  kubectl wait "csr/$name" --for=condition=Denied --timeout=30s > /dev/null
done
ok 'a token obtains the name of neither a node nor a server'

kubectl delete node $host > /dev/null
join "$command"
approve
kubectl annotate node $host "caravel.io/trusted-cas=$("$CARAVEL" certificate ca --output json | jq -r .ca)" > /dev/null
logged finish "$CARAVEL" certificate rotate-ca --finish
run again $host > /dev/null
kubectl wait pod/again --for=condition=Ready --timeout=120s > /dev/null
gives hello kubectl logs again
ok "the command of caravel token create joins the kubelet again, and the rotation finishes"

inside $host sed -i 's/^serverTLSBootstrap: true/serverTLSBootstrap: false/' /var/lib/kubelet/config.yaml
inside $host systemctl restart kubelet
eventually 60 shows 'serverTLSBootstrap: true' kubectl logs again
eventually 60 gives hello kubectl logs again --insecure-skip-tls-verify-backend
shows 'serverTLSBootstrap: true' kubectl logs again
ok 'a self-signed certificate is accepted only for logs, and only on request'

shows "${token%.*}" "$CARAVEL" token list
"$CARAVEL" token delete "$token" > /dev/null
eventually 30 lacks "${token%.*}" api $info
eventually 90 lacks "${brief%.*}" "$CARAVEL" token list
ok 'a token can be deleted, and expires'
