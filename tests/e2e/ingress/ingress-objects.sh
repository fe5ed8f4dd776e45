#!/usr/bin/env bash
# Ingresses and their classes as objects: what an Ingress controller that is installed finds.
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
trap 'kubectl delete ingressclass "$NS" --ignore-not-found; kubectl delete namespace "$NS" --wait=false' EXIT

is_default() { is "$(kubectl get ingressclass caravel -o jsonpath='{.metadata.annotations.ingressclass\.kubernetes\.io/is-default-class}')" "$1"; }
eventually 30 is_default true
kubectl apply -f - << END
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: $NS, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}
spec: {controller: example.com/proxy}
END
eventually 30 is_default false
k create ingress web --rule='a.example.com/x=web:http,tls=cert'
k patch ingress web --subresource status --type merge -p '{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}'
is "$(k get ingress web --no-headers | xargs | cut -d' ' -f1-6)" "web $NS a.example.com 192.0.2.1 80, 443"
is "$(k get ingresses.v1beta1.extensions web -o jsonpath='{..serviceName}:{..servicePort}' 2> /dev/null)" web:http
shows 'cert terminates a.example.com' k describe ingress web
shows 'not an IP address' k create ingress bad --rule='192.0.2.1/=web:80'
ok "an Ingress gets the default class, has a status and columns, and is validated"

echo 'disable: [ingress]' >> "$LAB/hosts/server-1/etc/config.yaml"
lab stop server-1
lab start server-1
eventually 60 shows NotFound kubectl get ingressclass caravel
kubectl delete ingressclass "$NS"
shows 'nothing serves this Ingress' k create ingress late --rule='a.example.com/*=web:80'
ok "the built-in class yields to another, and can be disabled"
