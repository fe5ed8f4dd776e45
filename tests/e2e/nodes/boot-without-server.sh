#!/usr/bin/env bash
# A node that boots without a server starts its static pods, and keeps their containers when the server returns.
# seconds: 20
# long: 30
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
node() { lab exec node-1 -- "$@"; }
static() { # NAMESPACE NAME SCRIPT [FIELDS OF THE POD] [FIELDS OF THE CONTAINER]: each start adds a line to /run/starts/log
  node sh -c "mkdir -p /etc/caravel/static-pods && cat > /etc/caravel/static-pods/$2.yaml" << END
{apiVersion: v1, kind: Pod, metadata: {namespace: $1, name: $2}, spec: {volumes: [{name: v, hostPath: {path: /run/starts, type: DirectoryOrCreate}}],
  containers: [{name: c, image: 'busybox:1.36', volumeMounts: [{name: v, mountPath: /v}], command: [sh, -c, 'echo $2 >> /v/log; $3'], ${5:-}}], ${4:-}}}
END
}
starts() { node sort /run/starts/log | xargs; }
serves() { node curl -fsS --max-time 5 --noproxy '*' http://127.0.0.1:8088/log; }

kubectl create -f - <<< '{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"namespace": "kube-public", "name": "deny"}}'
static default web 'httpd -f -h /v' '' 'ports: [{containerPort: 80, hostPort: 8088}]'
static default once true 'restartPolicy: Never'
static kube-public isolated 'sleep 3600'
eventually 90 gives 'isolated once web' starts
watch_gives 60 Succeeded kubectl get pod once-node-1 -o 'jsonpath={.status.phase}'
eventually 60 node grep -q kube-public /var/lib/caravel/node/pod-network.json

lab reboot server-1 --no-start
lab reboot node-1
eventually 90 serves
static kube-public host 'sleep 3600' 'hostNetwork: true'
eventually 60 gives 'host web' starts
ok "static pods start and get their host ports, except one that has finished and one that needs its NetworkPolicy"
end_of_main_path

lab kill node-1
static default later 'sleep 3600'
lab start node-1
eventually 90 gives 'host later web' starts
lab start server-1
watch_gives 90 '1 true' kubectl get pod web-node-1 -o 'jsonpath={.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready}'
watch_gives 90 Running kubectl get pod later-node-1 -o 'jsonpath={.status.phase}'
eventually 90 gives 'host isolated later web' starts
eventually 30 serves
ok "neither a restart of the daemon nor the server's return restarts a container"
