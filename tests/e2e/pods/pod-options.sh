#!/usr/bin/env bash
# Variables from files, owners and options of volumes, restarting all containers, probes over HTTP/2, and trust bundles.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
k create secret generic keys --from-literal=a=1 --from-literal=b=2 > /dev/null
k apply -f - > /dev/null << 'END'
apiVersion: v1
kind: Pod
metadata: {name: options}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: work, emptyDir: {mode: 0750}}
  - {name: keys, secret: {secretName: keys, defaultUser: 7, items: [{key: a, path: a}, {key: b, path: b, user: 8}]}}
  initContainers:
  - name: init
    image: busybox:1.36
    command: [sh, -c, "cd /work; echo >> runs; echo RUNS=\\'$(wc -l < runs)\\' > env; ln -sf /etc/passwd link; cp /bin/busybox true"]
    volumeMounts: [{name: work, mountPath: /work}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, "3600"]
    env:
    - {name: RUNS, valueFrom: {fileKeyRef: {volumeName: work, path: env, key: RUNS}}}
    - {name: OUTSIDE, valueFrom: {fileKeyRef: {volumeName: work, path: link, key: root, optional: true}}}
    volumeMounts: [{name: work, mountPath: /work, bindMountOptions: [noexec]}, {name: keys, mountPath: /keys}]
  - name: watcher
    image: busybox:1.36
    command: [sh, -c, 'until rm /work/again 2> /dev/null; do sleep 0.2; done; exit 42']
    restartPolicy: Never
    restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]
    volumeMounts: [{name: work, mountPath: /work}]
END
inside() { k exec options --container main -- sh -c "$1"; }
k wait --for=condition=Ready pod/options --timeout=60s > /dev/null
is "$(inside 'echo $RUNS ${OUTSIDE-unset}')" '1 unset'
shows 'volumeName: Not found: "absent"' k create -f - << 'END'
apiVersion: v1
kind: Pod
metadata: {name: wrong}
spec: {containers: [{name: c, image: i, env: [{name: A, valueFrom: {fileKeyRef: {volumeName: absent, path: p, key: k}}}]}]}
END
ok "a variable comes from a file in the volume, and never from one outside it"

is "$(inside 'echo $(stat -c %a /work) $(stat -Lc %u /keys/a /keys/b)')" '750 7 8'
has "$(inside '/work/true 2>&1 || true')" 'Permission denied'
ok "volumes have the mode, owners and mount options that the pod asks for"

inside 'touch /work/again' || true
eventually 60 shows 'run 2' inside 'echo run $RUNS'
eventually 30 shows 'Running 1 1 1' k get pod options --output jsonpath='{.status.phase} {..restartCount}'
ok "RestartAllContainers runs the init container and all others again"

work=$(mktemp -d)
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=probed -keyout "$work/key" -out "$work/cert" 2> /dev/null
echo 'events {} http { server { listen 80 http2; return 200; }
  server { listen 443 ssl http2; ssl_certificate /conf/cert; ssl_certificate_key /conf/key; add_header grpc-status 12; return 200; } }' > "$work/nginx"
k create secret generic conf --from-file="$work" > /dev/null
rm -r "$work"
k apply -f - > /dev/null << 'END'
apiVersion: v1
kind: Pod
metadata: {name: probed}
spec:
  terminationGracePeriodSeconds: 1
  volumes:
  - name: conf
    projected:
      sources: [{secret: {name: conf}}, {clusterTrustBundle: {signerName: kubernetes.io/kube-apiserver-serving, labelSelector: {}, path: ca}}]
  containers:
  - name: main
    image: nginx:1.23
    command: [nginx, -c, /conf/nginx, -g, 'daemon off;']
    volumeMounts: [{name: conf, mountPath: /conf}]
    startupProbe: {httpGet: {port: 80, protocol: HTTP2}, periodSeconds: 1, failureThreshold: 100}
    readinessProbe: {grpc: {port: 443, mode: TLS}, periodSeconds: 1}
END
eventually 60 shows 'does not implement the grpc health protocol' k get events --field-selector involvedObject.name=probed
ok "probes reach servers that speak only HTTP/2, or gRPC with TLS"
is "$(k exec probed -- cat /conf/ca)" "$(k exec probed -- cat /var/run/secrets/kubernetes.io/serviceaccount/ca.crt)"
ok "a projection has the certificates of the ClusterTrustBundles that it selects"
