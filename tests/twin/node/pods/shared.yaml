# The objects and anchors that the pods of the other files share. A pod has these fields:
#
# c, more, init   the first container, further ones and init containers; `run` is a shell script, and `mounts` puts volumes at /v/NAME
# volumes, spec, metadata   as in a Pod; the restart policy is Never unless `spec` says otherwise
# before, others  a shell command and further pods, which come before the pod
# volume          the spec of a PersistentVolume, which gets bound to a claim of the pod's name
# alone, needs    `alone: true` runs it after all other pods; `needs: containerd 2` skips it under an older one
# steps           Without them: wait for the pod's end, and record its status and logs. Events are always recorded.
#   wait, event, sleep   wait for a pattern (see `summary` in view.py), for an event's reason, or for some seconds
#   status, logs         record the status under a name, or the log of a container
#   any other key        record the output of a shell command, in which `k` is kubectl in the namespace and `on` runs on the node
#
# An output line "@KEY VALUE" is an observation of its own. $NS, $NODE and $POD of a shell command are %NS%, %NODE% and %POD% elsewhere.

objects:
- {kind: ConfigMap, metadata: {name: cm}, data: {a: one, b.conf: "two\nlines\n", 1st-key: odd, empty: ""}, binaryData: {bin: AAEC/w==}}
- {kind: ConfigMap, metadata: {name: changing}, data: {a: old, gone: soon}}
- {kind: ConfigMap, metadata: {name: vanishing}, data: {a: kept}}
- {kind: ConfigMap, metadata: {name: pruned}}
- {kind: Secret, metadata: {name: renewed}, stringData: {a: old}}
- {kind: Secret, metadata: {name: secret}, stringData: {a: hidden, pass: "p$(A)ss"}}
- {kind: Service, metadata: {name: my-db}, spec: {ports: [{name: sql-main, port: 5432}, {name: udp, port: 53, protocol: UDP}]}}
- {kind: Service, metadata: {name: headless}, spec: {clusterIP: None}}

shared:
- &idle "trap 'exit 0' TERM; sleep 900 & wait"
- &ready {wait: '\+Ready'}
- &ended {wait: '^(Succeeded|Failed)(?!.*\+PodReadyToStart)'}
- &logs {logs: c}
- &runs [*ready, {status: ready}, *logs]
- &stuck [{wait: '\+PodReadyToStart.*=\w*(Err|Invalid)'}, {status: stuck}, *logs]
- &no-sandbox [{event: FailedCreatePodSandBox}, {status: stuck}, *logs]
- &no-volume [{event: FailedMount}, {sleep: 3}, {status: stuck}, *logs]
- &not-pulled [{event: BackOff}, {wait: ImagePullBackOff}, *logs]
- &deleted [*ready, {sleep: 2}, {log: 'k logs -f $POD -c c & sleep 3; k delete pod $POD > /dev/null; wait'}, {wait: gone}, {status: end}]
- &always {restartPolicy: Always}
- &user {runAsUser: 1000, runAsGroup: 3000}
- &every-volume
  disk: {emptyDir: {}}
  memory: {emptyDir: {medium: Memory, sizeLimit: 8Mi}}
  cm: {configMap: {name: cm}}
  secret: {secret: {secretName: secret, defaultMode: 0400}}
  down: {downwardAPI: {items: [{path: sub/name, fieldRef: {fieldPath: metadata.name}, mode: 0600}]}}
  all: {projected: {sources: [{secret: {name: secret}}, {serviceAccountToken: {path: token}}, {configMap: {name: cm, items: [{key: a, path: x/y/z}]}}]}}
- &every-mount [disk, memory, cm, secret, down, all]
- &disk {disk: {emptyDir: {}}}
- &small {requests: {cpu: 10m, memory: 32Mi}, limits: {cpu: 200m, memory: 64Mi}}
