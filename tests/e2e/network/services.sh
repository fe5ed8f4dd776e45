#!/usr/bin/env bash
# Services on one address family: hairpins, closed ports, health checks, UDP flows, session affinity, external IPs and node ports.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k apply -f - << 'END'
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: log}
spec: {selector: {app: web}, ports: [{port: 514, protocol: UDP}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  hostnameOverride: web.example.com
  terminationGracePeriodSeconds: 1
  containers:
  - {name: private, image: "busybox:1.36", command: [httpd, -f, -p, "8080", -h, /etc]}
---
apiVersion: v1
kind: Pod
metadata: {name: filler, labels: {app: filler}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: "busybox:1.36", command: [sleep, "600"]}]
END
k wait pods --all --for=condition=Ready --timeout=90s
web=$(k get service web -o jsonpath='{.spec.clusterIP}')
inside() { k exec web -c "$1" -- sh -c "$2"; }

eventually 30 shows web.example.com inside private 'timeout 3 wget -qO- "http://'"$web"'/hostname"'
eventually 30 shows refused inside private 'timeout 3 wget -qO- "http://'"$web"':81"'
health=$(k get pod web -o jsonpath='{.status.hostIP}'):$(k get service web -o jsonpath='{.spec.healthCheckNodePort}')
eventually 30 shows '"localEndpoints":1' inside private "timeout 3 wget -qO- http://$health"
is "$(lab exec node-1 -- cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait)" 3600
ok "a pod reaches itself by its Service, other ports are refused, and the health check port answers"

# syslogd keeps its source port. Nobody listens: the kernel counts the datagrams.
k run logger --image=busybox:1.36 --overrides='{"spec":{"terminationGracePeriodSeconds":1}}' -- \
  sh -c 'syslogd -R "$LOG_SERVICE_HOST"; while :; do logger line; sleep 0.3; done'
receives() { k exec "$1" -- awk '/^Udp: [0-9]/ { exit $3 == 0 }' /proc/net/snmp; }
eventually 60 receives web
k set selector service log app=filler
eventually 30 receives filler
ok "a UDP flow moves on when its endpoint goes"

node=$(k get pod filler -o jsonpath='{.status.hostIP}')
k run second --image=busybox:1.36 --labels=app=web --overrides='{"spec":{"terminationGracePeriodSeconds":1}}' -- httpd -f -p 8080 -h /etc
k wait pod/second --for=condition=Ready --timeout=60s
shows 'externalIPs[0]' k create -f - << END
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec:
  type: NodePort
  sessionAffinity: ClientIP
  selector: {app: web}
  externalIPs: ["$node"]
  ports: [{name: free, port: 8099, targetPort: 8080}, {name: reserved, port: 10250, targetPort: 8080}]
END
read -r cluster_ip node_port <<< "$(k get service sticky -o jsonpath='{.spec.clusterIP} {.spec.ports[0].nodePort}')"
# Prints the pods that answer eight requests to each frontend, on one line for each.
reached() {
  k exec filler -- sh -c "for to in $cluster_ip:8099 $node:$node_port $node:8099; do
    for _ in 1 2 3 4 5 6 7 8; do timeout 3 wget -qO- http://\$to/hostname || echo none; done | sort -u | xargs; done"
}
is_sticky() { [ "$(reached | grep -c -x -E "$1")" = 3 ]; }
eventually 30 is_sticky 'second|web.example.com'
k label pod web app-
eventually 30 is_sticky second
watch_shows 30 PortInUse k get events --field-selector=involvedObject.name=sticky
ok "a client stays with its endpoint until that is gone, and an external IP leaves the node its own port"

balancer() { # NAME NODE-PORT
  k create -f - <<< "{\"apiVersion\": \"v1\", \"kind\": \"Service\", \"metadata\": {\"name\": \"$1\"}, \"spec\": {\"type\": \"LoadBalancer\",
    \"allocateLoadBalancerNodePorts\": false, \"ports\": [{\"name\": \"a\", \"port\": 80, \"nodePort\": $2}, {\"name\": \"b\", \"port\": 81}]}}"
}
balancer named 30046
is "$(k get service named -o jsonpath='{..nodePort}')" 30046
shows 'already allocated' balancer second 30046
shows 'not in the valid range' balancer low 10250
shows 'IPv6 is not configured' k create service clusterip six --tcp=80 --clusterip=fd00::5
ok "named node ports are reserved; IPv6 is refused"
