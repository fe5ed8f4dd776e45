#!/usr/bin/env bash
# LoadBalancer Services on the addresses of the nodes: ports that are taken, traffic policies, source ranges, other controllers.
# seconds: 45
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --nodes 2
web_pods 2
one=$(host_ip node-1) two=$(host_ip node-2) client=${one%.*}.1
service web LoadBalancer 8000
watch_gives 30 "$one $two" addresses web
for ip in "$one" "$two"; do eventually 20 gives on-2 fetch "$ip" 8000; done
is "$(from_pod on-2 "$one" 8000)" on-2
kubectl patch service web -p '{"spec": {"externalTrafficPolicy": "Local"}}'
watch_gives 30 "$two" addresses web
eventually 20 gives "$client" client_address "$two" 8000
kubectl patch service web -p '{"spec": {"externalTrafficPolicy": "Cluster", "loadBalancerSourceRanges": ["'"$(host_ip server-1)"'/32"]}}'
eventually 20 fails fetch "$two" 8000
on server-1 "curl -sS -m 3 --noproxy '*' http://$two:8000/"
kubectl patch service web -p '{"spec": {"loadBalancerSourceRanges": null}}'
ok "a Service gets the nodes' addresses, with both traffic policies and source ranges"

on node-1 "setsid python3 -m http.server -d /etc 8000 > /dev/null 2>&1 & echo \$! > /run/program.pid"
event PortInUse 'port TCP/8000 is used by a program or a host port on node node-1'
watch_gives 20 "$two" addresses web
eventually 20 fetch "$one" 8000 /passwd
on node-1 'kill "$(cat /run/program.pid)"'
eventually 30 gives on-2 fetch "$one" 8000
for port in 22 6443 10250 8000; do service "p$port" LoadBalancer $port; done
for user in SSH 'the API server' 'the kubelet API' 'another Service'; do event PortInUse "is used by $user"; done
for port in 22 6443 10250 8000; do gives '' addresses "p$port"; done
kubectl delete service web --timeout=30s
watch_gives 30 "$one $two" addresses p8000
ok "the machine's programs and older Services keep their ports"

service http LoadBalancer 80
eventually 30 gives on-2 fetch "$one" 80
kubectl create ingress site --rule='site.test/*=http:80'
event PortInUse 'a Service of type LoadBalancer has port TCP/80'
eventually 30 on node-1 'ss -ltn | grep :80'
kubectl patch service http -p '{"spec": {"type": "ClusterIP"}}'
eventually 30 shows '404 page not found' fetch "$one" 80
eventually 30 gives '' field service/http '{.metadata.finalizers}'
gives '' field service/http '{.status.loadBalancer.ingress[*].ip}{.metadata.finalizers}'
service https LoadBalancer 443
event PortInUse 'is used by the built-in Ingress controller'
ok "between a Service and the Ingress controller, the first keeps the port"

service classed LoadBalancer 8001 'loadBalancerClass: example.com/other'
kubectl patch service p8000 --subresource=status -p '{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}'
watch_gives 30 '' field service/p8000 '{.status.conditions[*].type}{.metadata.finalizers}'
service last LoadBalancer 8002
watch_gives 30 "$one $two" addresses last
gives '' addresses classed
gives 192.0.2.1 addresses p8000
clear_addresses() { kubectl patch service "$1" --subresource=status -p '{"status": {"loadBalancer": {"ingress": null}}}'; }
clear_addresses p8000
watch_gives 30 "$one $two" addresses p8000
ok "a Service returns once another controller's addresses are cleared"

kubectl create -f - << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ipaddresspools.metallb.io}
spec:
  group: metallb.io
  scope: Namespaced
  names: {kind: IPAddressPool, plural: ipaddresspools}
  versions: [{name: v1beta1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
END
clear_addresses last # as MetalLB does when it starts
echo '{"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": {"name": "pool"}}' > "$LAB/pool.json"
eventually 20 kubectl create -f "$LAB/pool.json"
service left LoadBalancer 8003
event LeftToMetalLB 'create the Service again with loadBalancerClass: caravel.io/load-balancer'
kubectl delete service left
service left LoadBalancer 8003 'loadBalancerClass: caravel.io/load-balancer, selector: {app: web}'
eventually 30 gives on-2 fetch "$one" 8003
gives on-2 fetch "$one" 8002
kubectl patch service last --subresource=status -p '{"metadata": {"annotations": {"metallb.io/ip-allocated-from-pool": "pool"}},
  "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}}}'
watch_gives 30 192.0.2.2 field service/last '{.status.loadBalancer.ingress[*].ip}{.metadata.finalizers}'
kubectl delete ipaddresspool pool
watch_gives 30 "$one $two" addresses last
ok "a Service is served until MetalLB assigns its address, and again once MetalLB has no pool"

echo 'disable: [ingress, load-balancer]' >> "$LAB/hosts/server-1/etc/config.yaml"
lab stop server-1
lab start server-1
watch_gives 60 'last' field service/last '{.metadata.name}{.status.loadBalancer.ingress}{.metadata.finalizers}'
eventually 30 fails fetch "$one" 8002
ok "it leaves other controllers' Services alone, and can be disabled"
