#!/usr/bin/env bash
# A running pod is resized in place. It also has an image volume, a loopback host port, a probe that is redirected, and an open stdin.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create quota cpu --hard=limits.cpu=1
eventually 30 shows limits.cpu k get quota cpu -o jsonpath='{.status.used}'
k apply -f - << 'END'
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 0
  restartPolicy: OnFailure
  volumes: [{name: nginx, image: {reference: "nginx:1.23"}}]
  containers:
  - name: live
    image: busybox:1.36
    command: [sh, -c, 'httpd -p 80 -h /etc; while :; do printf "HTTP/1.0 302 Found\r\nLocation: http://elsewhere.invalid/\r\n\r\nmoved" | nc -l -p 81; done']
    resources: {requests: {cpu: 10m}, limits: {cpu: 100m, memory: 32Mi}}
    ports: [{containerPort: 80, hostPort: 8041, hostIP: 127.0.0.1}]
    startupProbe: {httpGet: {port: 81}, periodSeconds: 1, failureThreshold: 60}
    volumeMounts: [{name: nginx, mountPath: /nginx}]
  - name: restarts
    image: busybox:1.36
    command: [cat]
    stdin: true
    resources: {requests: {cpu: 10m}, limits: {cpu: 100m, memory: 32Mi}}
    resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
END
k wait pod p --for=condition=Ready --timeout=90s
field() { k get pod p -o jsonpath="$1"; }
resize() { k patch pod p --subresource resize -p "{\"spec\": {\"containers\": [{\"name\": \"$1\", \"resources\": $2}]}}"; }
limits() { k exec p -c "$1" -- sh -c 'cd /sys/fs/cgroup; cat cpu.max memory.max cpu/cpu.cfs_quota_us memory/memory.limit_in_bytes 2> /dev/null | cut -d" " -f1 | xargs'; }

resize live '{"limits": {"cpu": "500m", "memory": "128Mi"}}'
eventually 30 shows '50000 134217728' limits live
resize live '{"limits": {"cpu": "200m", "memory": "48Mi"}}'
resize restarts '{"limits": {"memory": "64Mi"}}'
eventually 30 shows '20000 50331648' limits live
eventually 30 shows '10000 67108864' limits restarts
eventually 30 shows '48Mi 64Mi, 0 1.' field '{.status..resources.limits.memory}, {..restartCount}.'
k wait pod p --for=condition=Ready --timeout=30s
[[ $(field '{.status.conditions[*].type}') != *Resize* ]]
ok "limits grow and shrink, and only the container with RestartContainer restarts"

shows 'exceeded quota' resize live '{"limits": {"cpu": "950m"}}'
shows 'enough allocatable resources: memory' resize live '{"requests": {"memory": "900Ti"}, "limits": {"memory": "900Ti"}}'
k exec p -c live -- sh -c 'head -c 24000000 /dev/zero > /dev/shm/used'
resize live '{"requests": {"memory": "16Mi"}, "limits": {"memory": "16Mi"}}'
eventually 30 shows 'below current usage' field '{.status.conditions[?(@.type=="PodResizeInProgress")].message}'
k exec p -c live -- rm /dev/shm/used
eventually 30 shows '20000 16777216' limits live
ok "a resize passes quotas, must fit the node, and waits for memory to be freed"

node=$(field '{.spec.nodeName}')
lab kill "$node"
resize live '{"limits": {"cpu": "300m"}}'
lab start "$node"
eventually 60 shows '30000 16777216' limits live
ok "a resize during the daemon's absence is applied after it"

k exec p -c live -- sh -c 'find /nginx -name nginx | grep -q . && ! touch /nginx/new'
eventually 30 lab exec "$node" -- curl -fsS -m 2 http://127.0.0.1:8041/hostname
eventually 30 shows 'Probe terminated redirects, Response body: moved' k get events --field-selector reason=ProbeWarning
echo hello | timeout 30 kubectl -n "$NS" attach -i p -c restarts
eventually 30 shows hello k logs p -c restarts
is "$(field '{..restartCount}')" '0 1'
ok "the image volume is read-only, the host port answers on loopback, the redirect is reported, and attach returns"

api=$(kubectl get service kubernetes -o jsonpath='{.spec.clusterIP}')
k apply -f - << END
apiVersion: v1
kind: Pod
metadata: {name: squatter}
spec:
  nodeName: $node
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1.36
    command: [httpd, -f, -h, /etc]
    resources: {limits: {cpu: 100m}}
    ports:
    - {containerPort: 53, hostPort: 53, protocol: UDP}
    - {containerPort: 80, hostPort: 443, hostIP: $api}
    - {containerPort: 80, hostPort: 8042, hostIP: 127.0.0.1}
END
eventually 60 shows squatter lab exec "$node" -- curl -fsS -m 2 http://127.0.0.1:8042/hostname
has "$(k exec p -c live -- nslookup kubernetes.default.svc.cluster.local)" "$api"
is "$(lab exec "$node" -- curl -fksS -m 10 "https://$api/livez")" ok
ok "host ports take over neither cluster DNS nor a Service"
