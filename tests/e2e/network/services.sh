#!/usr/bin/env bash
# Services on one address family: hairpins, closed ports, health checks, UDP flows and node ports.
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
ok "a pod reaches itself by its Service, other ports are refused, and the health check port answers"

# syslogd keeps its source port. Nobody listens: the kernel counts the datagrams.
k run logger --image=busybox:1.36 --overrides='{"spec":{"terminationGracePeriodSeconds":1}}' -- \
  sh -c 'syslogd -R "$LOG_SERVICE_HOST"; while :; do logger line; sleep 0.3; done'
receives() { k exec "$1" -- awk '/^Udp: [0-9]/ { exit $3 == 0 }' /proc/net/snmp; }
eventually 60 receives web
k set selector service log app=filler
eventually 30 receives filler
ok "a UDP flow moves on when its endpoint goes"

balancer() { # NAME NODE-PORT
  k create -f - <<< "{\"apiVersion\": \"v1\", \"kind\": \"Service\", \"metadata\": {\"name\": \"$1\"}, \"spec\": {\"type\": \"LoadBalancer\",
    \"allocateLoadBalancerNodePorts\": false, \"ports\": [{\"name\": \"a\", \"port\": 80, \"nodePort\": $2}, {\"name\": \"b\", \"port\": 81}]}}"
}
balancer named 31946
is "$(k get service named -o jsonpath='{..nodePort}')" 31946
shows 'already allocated' balancer second 31946
shows 'not in the valid range' balancer low 10250
shows 'IPv6 is not configured' k create service clusterip six --tcp=80 --clusterip=fd00::5
ok "named node ports are reserved; IPv6 is refused"
