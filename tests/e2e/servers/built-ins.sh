#!/usr/bin/env bash
# Built-in components yield to add-ons or can be disabled, and doctor names what they decline.
# seconds: 60
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 1
web_pods 1
kubectl expose pod on-1 --name=web --port=80 --target-port=8080 > /dev/null
apply() { { echo ---; cat; } | kubectl apply -f - > /dev/null; }
node=$(host_ip node-1)
code() { curl -sk --noproxy '*' --max-time 3 --output /dev/null --write-out '%{http_code}' --resolve "$2:80:$node" --resolve "$2:443:$node" "$1://$2/"; } # SCHEME HOST
traefik=traefik.ingress.kubernetes.io

kubectl create ingress own --class=caravel --rule='own.test/*=web:80'
kubectl create ingress open --class=traefik --rule='open.test/*=web:80' --warnings-as-errors
kubectl create ingress secure --class=traefik --rule='secure.test/*=web:80' --annotation "$traefik/router.entrypoints=websecure"
kubectl create ingress closed --class=traefik --rule='closed.test/*=web:80' --annotation "$traefik/router.middlewares=sso@file"
kubectl -n kube-system create configmap coredns-custom --from-literal=home.server='home.test:53 {}'
eventually 90 gives 200 code http open.test
eventually 30 gives 200 code https secure.test
is "$(code http secure.test)" 308
ok "the class traefik is served, and its entry point websecure only over TLS"

kubectl delete events --all > /dev/null
eventually 60 shows 'Ingress default/closed: IngressClosed' "$CARAVEL" doctor
shows 'ConfigMap kube-system/coredns-custom: NoEffect' "$CARAVEL" doctor
ok "doctor names a closed Ingress without its Event, and an input of CoreDNS"

apply <<< '{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: traefik}, spec: {controller: traefik.io/ingress-controller}}'
eventually 60 gives '' field ingress/open '{.status.loadBalancer.ingress}'
eventually 60 gives 404 code http open.test
ok "the class yields to a Traefik that is installed"

metrics_apis=(/apis/{custom,custom-metrics,external}.metrics.k8s.io/v1beta1)
for path in "${metrics_apis[@]}"; do kubectl get --raw "$path" > /dev/null; done
echo 'disable: [coredns, local-storage, metrics-server, custom-metrics]' >> "$LAB/hosts/server-1/etc/config.yaml"
lab stop server-1
lab start server-1
eventually 60 shows NotFound kubectl get storageclass local-path
eventually 30 shows NotFound kubectl -n kube-system get service kube-dns
eventually 30 shows NotFound kubectl get apiservice v1beta1.metrics.k8s.io
for path in "${metrics_apis[@]}"; do eventually 30 shows NotFound kubectl get --raw "$path"; done
eventually 30 lacks metrics.k8s.io kubectl get apiservices
eventually 60 gives '' field node/node-1 '{.metadata.annotations.network\.caravel\.io/serves-dns}'
ok "the objects of disabled components are deleted"

apply <<< '{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}'
apply <<< '{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: rancher.io/local-path,
  metadata: {name: large, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}'
event ExternalProvisioning rancher.io/local-path
is "$(field pvc/data '{.spec.storageClassName} {.status.phase}')" 'large Pending'
ok "a claim waits for the default class, and then for its external provisioner"

# A web server on TCP port 53 stands in for the add-on.
kubectl expose pod on-1 --name=dns --cluster-ip=10.43.0.10 --port=53 --target-port=8080 > /dev/null
kubectl run client --image=busybox:1.36 -- sleep 600 > /dev/null
kubectl wait --for=condition=Ready pod/client --timeout=90s > /dev/null
eventually 60 shows on-1 kubectl exec client -- timeout 3 wget -qO- http://10.43.0.10:53/
kubectl exec client -- nc -w 3 10.43.0.1 443
is "$(node_condition node-1 Ready status)" True
ok "an add-on gets the DNS address, and pods still start and reach the API"
