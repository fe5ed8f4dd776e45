#!/usr/bin/env bash
# Fields of pods and Services whose effect only the kernel shows.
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
  volumes: [{name: v, emptyDir: {}}]
  containers:
  - {name: private, image: "busybox:1.36", command: [httpd, -f, -p, "8080", -h, /etc], volumeMounts: [{name: v, mountPath: /v}]}
  - name: follower
    image: busybox:1.36
    command: [sleep, "600"]
    volumeMounts: [{name: v, mountPath: /v, mountPropagation: HostToContainer}]
  - name: maker
    image: busybox:1.36
    command: [sleep, "600"]
    securityContext: {privileged: true}
    volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}]
---
apiVersion: v1
kind: Pod
metadata: {name: filler, labels: {app: filler}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: v, emptyDir: {sizeLimit: 1Mi}}]
  containers: [{name: c, image: "busybox:1.36", command: [sleep, "600"], volumeMounts: [{name: v, mountPath: /v}]}]
END
k wait pods --all --for=condition=Ready --timeout=90s
web=$(k get service web -o jsonpath='{.spec.clusterIP}')
inside() { k exec web -c "$1" -- sh -c "$2"; }

inside maker 'mkdir /v/later && mount -t tmpfs later /v/later'
inside follower 'grep -q /v/later /proc/mounts'
inside private '! grep /v/later /proc/mounts'
inside maker 'umount /v/later'
ok "a later mount reaches only the containers that ask for it"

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

k exec filler -- sh -c 'head -c 3000000 /dev/zero > /v/file'
eventually 60 shows Evicted k get pod filler -o jsonpath='{.status.reason}'
ok "a pod that overfills its emptyDir is evicted"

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

k create -f - << 'END'
apiVersion: batch/v1
kind: Job
metadata: {name: unstarted}
spec:
  backoffLimit: 0
  podReplacementPolicy: Failed
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "absent:1", imagePullPolicy: Never}]
END
held() { k get pods -l job-name=unstarted | grep ErrImageNeverPull; }
eventually 30 held
k delete pods -l job-name=unstarted --timeout=30s
k wait job/unstarted --for=condition=Failed --timeout=30s
ok "a pod that is deleted before it starts ends as Failed, and its Job goes on"
