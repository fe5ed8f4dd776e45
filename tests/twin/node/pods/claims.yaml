# Persistent volumes. Each pod has a claim and a volume of its own name.
claim-local:
  before: &fill on sh -c "mkdir -p /run/$NS/$POD/dir && cd /run/$NS/$POD && echo old > dir/file && chmod 600 dir/file && ln -s dir link"
  volume: &local {local: {path: /run/%NS%/%POD%}, nodeAffinity: {required: {nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: ["%NODE%"]}]}]}}}
  volumes: &claim {data: {persistentVolumeClaim: {claimName: "%POD%"}}}
  c: &writer {run: touch /v/data/new; look /v; look mounts | grep /v/ | cut -d' ' -f1-3, mounts: [data]}
claim-fs-group: {before: *fill, volume: *local, volumes: *claim, c: *writer, spec: {securityContext: {<<: *user, fsGroup: 4000}}}
claim-root-matches:
  before: on sh -c "install -d -m 2770 -g 4000 /run/$NS/$POD && install -m 600 -g 0 /dev/null /run/$NS/$POD/file"
  volume: *local
  volumes: *claim
  c: *writer
  spec: {securityContext: {<<: *user, fsGroup: 4000, fsGroupChangePolicy: OnRootMismatch}}
claim-read-only:
  before: *fill
  volume: *local
  volumes: {data: {persistentVolumeClaim: {claimName: "%POD%", readOnly: true}}}
  c: *writer
  spec: {securityContext: {fsGroup: 4000}}
claim-mount-options: {before: *fill, volume: {<<: *local, mountOptions: [noexec]}, volumes: *claim, c: *writer}
claim-sub-path:
  before: *fill
  volume: *local
  volumes: *claim
  c: {command: [look, /v], mounts: [data], volumeMounts: [{name: data, mountPath: /v/new, subPath: a/b}, {name: data, mountPath: /v/link, subPath: link}]}
  spec: {securityContext: {fsGroup: 4000}}
claim-host-path: {volume: {hostPath: {path: /run/%NS%/%POD%, type: DirectoryOrCreate}}, volumes: *claim, c: *writer, spec: {securityContext: {fsGroup: 4000}}}
claim-kept:
  before: *fill
  volume: *local
  volumes: *claim
  c: {run: echo new > /v/data/dir/file, mounts: [data]}
  steps: [*ended, {left: k delete pod $POD; on cat /run/$NS/$POD/dir/file}]
claim-missing-path: {volume: *local, volumes: *claim, c: *writer, steps: *no-volume}
claim-other-node:
  before: *fill
  volume: {<<: *local, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: absent, operator: Exists}]}]}}}
  volumes: *claim
  c: *writer
  steps: *no-volume
claim-unused: {volumes: *claim, c: {command: [id]}}
claim-one-pod:
  before: *fill
  volume: {<<: *local, accessModes: [ReadWriteOncePod]}
  volumes: *claim
  c: {run: *idle, mounts: [data]}
  steps:
  - *ready
  - {second: "k get pod $POD -o json | jq '.metadata = {name: \"second\"}' | k create -f - && sleep 15 && k get pod second -o jsonpath={.status.phase}"}
  - {later: k delete pod $POD && k wait pod/second --for=condition=Ready --timeout=100s && k delete pod second}
