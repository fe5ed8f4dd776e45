#!/usr/bin/env bash
# With offline-cache, a node that boots without a server runs its pods, with volumes, DNS, Services, NetworkPolicies and Ingresses.
# seconds: 30
# long: 60 data
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default
cache=/var/lib/caravel/node/offline-cache
key=/etc/caravel/offline-cache.key
password=correct-horse-battery
node() { lab exec node-1 -- "$@"; }
get() { node curl -fsS --max-time 3 --noproxy '*' "$@"; }
starts() { node sort /run/starts/log | xargs; }
logged() { grep -q "$1" "$LAB/logs/node-1.log"; }
pod() { # NAME SCRIPT [FIELDS OF THE POD] [FIELDS OF THE CONTAINER]: each start adds a line to /run/starts/log
  cat << END
---
{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {app: $1}}, spec: {terminationGracePeriodSeconds: 0, ${3:+$3,}
  volumes: [{name: v, hostPath: {path: /run/starts, type: DirectoryOrCreate}}],
  containers: [{name: c, image: 'busybox:1.36', volumeMounts: [{name: v, mountPath: /v}], command: [sh, -c, 'echo $1 >> /v/log; $2'], ${4:-}}]}}
END
}
# Writes the response from each URL, or `failed`, to /run/starts/NAME.
client() { # NAME URLS
  pod "$1" "while :; do for url in $2; do timeout 1 wget -qO - \$url || echo failed; done > /tmp/r; cp /tmp/r /v/$1; sleep 0.5; done"
}
sees() { node cat "/run/starts/$1" | xargs; }

lab stop node-1
echo 'offline-cache: true' >> "$LAB/hosts/node-1/etc/config.yaml"
lab start node-1
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=web -addext subjectAltName=DNS:web.test \
  -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
k create secret tls tls --cert="$work/tls.crt" --key="$work/tls.key"
k create -f - << END
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {colour: red}}
---
{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {password: $password}}
---
{apiVersion: v1, kind: Secret, metadata: {name: only-env}, stringData: {pin: '4711'}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: peers}, spec: {clusterIP: None, selector: {app: web}, ports: [{port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: friend}}},
  {namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}]}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [web.test], secretName: tls}]
  rules: [{host: web.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: c
        image: busybox:1.36
        command:
        - sh
        - -c
        - |
          echo web >> /v/log; echo web > /www/index.html; [ -e /data/first ] || echo \$RANDOM > /data/first
          account=/var/run/secrets/kubernetes.io/serviceaccount
          echo \$colour \$PIN \$WEB_SERVICE_PORT \$(cat /settings/colour /login/password /self/app /data/first \$account/namespace) \
            \$(head -c 2 \$account/token) \$(grep -c BEGIN \$account/ca.crt) \$(hostname -i) > /www/state
          httpd -h /www; until rm /v/crash 2> /dev/null; do sleep 0.2; done
        envFrom: [{configMapRef: {name: settings}}, {secretRef: {name: absent, optional: true}}]
        env: [{name: PIN, valueFrom: {secretKeyRef: {name: only-env, key: pin}}}]
        readinessProbe: {exec: {command: [test, '!', -e, /v/unready]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}
        volumeMounts: [{name: v, mountPath: /v}, {name: www, mountPath: /www}, {name: data, mountPath: /data},
          {name: settings, mountPath: /settings}, {name: login, mountPath: /login}, {name: self, mountPath: /self}]
      volumes:
      - {name: v, hostPath: {path: /run/starts, type: DirectoryOrCreate}}
      - {name: www, emptyDir: {}}
      - {name: data, persistentVolumeClaim: {claimName: data}}
      - {name: settings, configMap: {name: settings}}
      - {name: login, secret: {secretName: login}}
      - {name: self, downwardAPI: {items: [{path: app, fieldRef: {fieldPath: "metadata.labels['app']"}}]}}
$(client friend 'web peers')
$(client stranger web)
$(pod once 'sleep 3600' 'restartPolicy: Never')
$(pod finished true 'restartPolicy: OnFailure')
$(pod deleted 'sleep 3600')
$(pod obsolete 'trap exit TERM; sleep 3600 & wait')
END
eventually 90 gives 'deleted finished friend obsolete once stranger web' starts
eventually 60 gives 'web web' sees friend
state=$(get http://127.0.0.1:30080/state)
has "$state" "red 4711 80 red${password}web"
k patch pod deleted --patch '{"metadata": {"finalizers": ["example.com/keep"]}}'
k delete pod deleted --wait=false
k patch configmap settings --patch '{"data": {"colour": "blue"}}'
state=${state//red/blue}
watch_gives 60 Succeeded k get pod finished -o 'jsonpath={.status.phase}'
# A changed namespace label is written at once, together with what has changed before.
for label in a b; do
  before=$(node cksum $cache)
  k label namespace default "step=$label" --overwrite
  eventually 30 differs "$before" node cksum $cache
done
is "$(node stat -c %a $cache $key | xargs)" '600 600'
for text in "$password" "$(printf %s "$password" | base64)" 'PRIVATE KEY' metadata; do
  is "$(node grep -c "$text" $cache || true)" 0 "$text in clear text"
done
ok "the cache is encrypted"

lab reboot server-1 --no-start
node touch /run/starts/crash
eventually 60 gives "$state" get http://127.0.0.1:30080/state
ok "during an outage, a container restarts with its environment"

is_served() {
  eventually 90 gives 'web web' sees friend
  eventually 30 gives failed sees stranger
  is "$(get http://127.0.0.1:30080/state)" "$state"
  eventually 30 gives web get --cacert "$work/tls.crt" --connect-to ::127.0.0.1: https://web.test/
}
lab reboot node-1 --graceful
is_served
eventually 30 gives 'friend obsolete stranger web' starts
ok "after a reboot, pods have their volumes, variables and addresses; DNS, Services, the policy and the Ingress work"
end_of_main_path

node touch /run/starts/unready
eventually 30 gives 'failed failed' sees friend
node rm /run/starts/unready
eventually 30 gives 'web web' sees friend
ok "endpoints follow the pod's readiness"

lab reboot node-1
pod late 'httpd -f -h /v' '' 'livenessProbe: {httpGet: {path: /log, port: 80}, periodSeconds: 1, initialDelaySeconds: 3}' |
  node sh -c 'mkdir -p /etc/caravel/static-pods && cat > /etc/caravel/static-pods/late.yaml'
is_served
eventually 30 gives 'friend late obsolete stranger web' starts
ok "the same after a power failure, also with a new static pod"

# The node must not see the server until the pod is deleted.
lab pause node-1
lab start server-1
eventually 60 k delete pod obsolete --force
lab resume node-1
eventually 90 lacks _obsolete_ node ls /var/log/pods
watch_gives 60 Failed k get pod once -o 'jsonpath={.status.phase}'
watch_gives 60 '2 true' k get pod friend -o 'jsonpath={.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready}'
k wait --for=condition=Ready --timeout=60s pod --selector 'app in (web, late)'
k create service clusterip new --tcp=80
eventually 60 k exec friend -- nslookup -type=a new.default.svc.cluster.local
is_served
is "$(starts)" 'friend late obsolete stranger web'
ok "when the server returns, no container restarts, a deleted pod is stopped, and status is reported"

lab reboot server-1 --no-start
lab stop node-1
node truncate --size=-1 $cache
pod host 'sleep 3600' 'hostNetwork: true' | node sh -c 'cat > /etc/caravel/static-pods/host.yaml'
lab reboot node-1
eventually 30 logged 'is not used: it is damaged'
eventually 60 gives host starts
ok "a damaged cache is reported, and only static pods start"

lab stop node-1
sed -i /^offline-cache/d "$LAB/hosts/node-1/etc/config.yaml"
lab start node-1
eventually 30 node test ! -e $cache -a ! -e $key
ok "switching it off deletes the cache and its key"
