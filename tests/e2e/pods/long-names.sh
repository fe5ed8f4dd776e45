#!/usr/bin/env bash
# A pod runs with the longest names for itself, its namespace, its containers, its volumes and the objects around it, also from the
# node's offline cache. So do the pods of workloads with the longest names.
# seconds: 25
# long: 45
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --node-config 'offline-cache: true'
repeat() { printf "%$2s" '' | tr ' ' "$1"; } # CHARACTER COUNT
NS=$(repeat 0 63) label=$(repeat a 63) second=$(repeat a 62)b
name=$(repeat 1 222).$(repeat a 30) # Derived names are cut at its dot.
host=$label.$label.$label.$(repeat a 61)
node() { lab exec node-1 -- "$@"; }
get() { node curl -fsS --max-time 3 --noproxy '*' "$@"; }
links() { node sh -c "cat /var/log/containers/*_${NS}_*.log" | awk '{ print $NF }' | sort | xargs; }
kubectl create namespace "$NS"
k create serviceaccount "$name"

k create -f - << END
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: $name}, data: {$name: red}}
---
{apiVersion: v1, kind: Secret, metadata: {name: $name}, stringData: {$name: green}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $name}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: $label}, spec: {type: NodePort, sessionAffinity: ClientIP, selector: {app: $label},
  ports: [{name: $label, port: 80, nodePort: 30080}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $name}, spec: {podSelector: {}, ingress: [{ports: [{port: 80}]}]}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: $name}, spec: {rules: [{host: $host,
  http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: $label, port: {number: 80}}}}]}}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: $name, labels: {app: $label}}
spec:
  terminationGracePeriodSeconds: 0
  serviceAccountName: $name
  containers:
  - name: $label
    image: busybox:1.36
    command: [sh, -c, 'echo first; cat /settings/$name /secret >> /data/index.html; httpd -p 81 -h /data; exec httpd -f -h /data']
    volumeMounts: [{name: $label, mountPath: /data}, {name: $second, mountPath: /settings}, {name: secret, mountPath: /secret, subPath: $name}]
  - {name: $second, image: 'busybox:1.36', command: [sh, -c, 'echo second; exec sleep 3600']}
  volumes:
  - {name: $label, persistentVolumeClaim: {claimName: $name}}
  - {name: $second, configMap: {name: $name}}
  - {name: secret, secret: {secretName: $name}}
END
k wait --for=condition=Ready "pod/$name" --timeout=90s
eventually 30 gives first k logs "$name" --container "$label"
eventually 30 gives 'first second' links
is "$(k exec "$name" --container "$second" -- hostname)" "${name:0:63}"
watch_shows 30 Started k get events --field-selector "involvedObject.name=$name"
ok "the pod runs, with logs, a link for each container, exec and events"

eventually 30 gives redgreen k exec "$name" --container "$second" -- wget -qO - "$label.$NS.svc.cluster.local"
eventually 30 gives redgreen get --header "Host: $host" http://127.0.0.1/
address=$(k get pod "$name" --output 'jsonpath={.status.podIP}')
template="{metadata: {labels: {app: other}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: 'busybox:1.36', command: [sleep, '3600']}]}}"
for workload in "Deployment $name" "DaemonSet $name" "StatefulSet $label"; do
  read -r kind workload <<< "$workload"
  echo "---
{apiVersion: apps/v1, kind: $kind, metadata: {name: $workload}, spec: {selector: {matchLabels: {app: $kind}}, template: ${template/other/$kind}}}"
done | k create -f -
for workload in "deployment/$name" "daemonset/$name" "statefulset/$label"; do k rollout status "$workload" --timeout=90s; done
connects() { k exec "$label-0" -- sh -c "if nc -w 1 $address $1 -e true; then echo open; else echo closed; fi"; } # PORT
eventually 30 gives open connects 80
eventually 30 gives closed connects 81
ok "its volumes, Service, Ingress and NetworkPolicy work, and so do a Deployment, a DaemonSet and a StatefulSet"
end_of_main_path

# A changed namespace label is written to the cache at once, together with what has changed before.
cache=/var/lib/caravel/node/offline-cache
for step in a b; do
  before=$(node cksum $cache)
  kubectl label namespace "$NS" "step=$step" --overwrite
  eventually 30 differs "$before" node cksum $cache
done
lab reboot server-1 --no-start
lab reboot node-1
eventually 90 gives redgreenredgreen get http://127.0.0.1:30080/
eventually 30 gives redgreenredgreen get --header "Host: $host" http://127.0.0.1/
ok "the node starts the pod from its offline cache"

lab start server-1
eventually 60 k delete pod "$name"
eventually 60 lacks "$label" node ls /var/log/containers --ignore '*_c-*'
eventually 60 shows second "$CARAVEL" logs --namespace "$NS" "pod/$name"
ok "the deleted pod's links are removed, and its logs are kept"
