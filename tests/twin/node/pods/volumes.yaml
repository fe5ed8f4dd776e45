# Volumes
volume-kinds: {volumes: *every-volume, c: {command: [look, mounts, /v], mounts: *every-mount}}
volume-user: {spec: {securityContext: *user}, volumes: *every-volume, c: {command: [look, /v, /var/run/secrets], mounts: *every-mount}}
volume-fs-group: {spec: {securityContext: {<<: *user, fsGroup: 4000}}, volumes: *every-volume, c: {run: touch /v/disk/new; look /v /var/run/secrets, mounts: *every-mount}}
volume-only-fs-group: {spec: {securityContext: {fsGroup: 4000}}, volumes: *every-volume, c: {command: [look, /v, /var/run/secrets], mounts: *every-mount}}
volume-memory-size:
  volumes: {memory: {emptyDir: {medium: Memory}}, big: {emptyDir: {medium: Memory, sizeLimit: 1Gi}}, cm: {configMap: {name: cm}}, secret: {secret: {secretName: secret}}}
  c: {command: [look, mounts], mounts: [memory, big, cm, secret], resources: *small}
volume-shm:
  volumes: {shm: {emptyDir: {medium: Memory, sizeLimit: 256Mi}}}
  init: {first: {run: touch /dev/shm/of-pod}}
  c: {command: [look, mounts, /dev/shm], volumeMounts: [{name: shm, mountPath: /dev/shm}]}
  more: {other: {command: [look, /dev/shm]}}
volume-downward:
  metadata: {labels: {b: "2", a: "1"}, annotations: {note: "quote \" é \t \\ \x01 line\n"}}
  volumes: {down: {downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: notes, fieldRef: {fieldPath: metadata.annotations}},
    {path: memory, resourceFieldRef: {containerName: c, resource: limits.memory, divisor: 1Ki}}]}}}
  c: {run: 'cd /v/down; cat labels; echo; cat memory; echo; grep note notes; echo @keys $(cut -d= -f1 notes)', mounts: [down], resources: *small}
volume-optional:
  volumes: {a: {configMap: {name: absent, optional: true}}, b: {secret: {secretName: secret, optional: true, items: [{key: absent, path: x}, {key: a, path: y}]}}}
  c: {command: [look, /v], mounts: [a, b]}
volume-same-path:
  volumes: {all: {projected: {sources: [{configMap: {name: cm}}, {secret: {name: secret}}]}}}
  c: {run: cat /v/all/a, mounts: [all]}
volume-missing: {volumes: {a: {configMap: {name: absent}}}, c: {command: [id], mounts: [a]}, steps: *no-volume}
volume-missing-key: {volumes: {a: {secret: {secretName: secret, items: [{key: absent, path: x}]}}}, c: {command: [id], mounts: [a]}, steps: *no-volume}
volume-missing-unused: {volumes: {a: {secret: {secretName: absent}}}, c: {command: [id]}}
volume-missing-claim: {volumes: {a: {persistentVolumeClaim: {claimName: absent}}}, c: {command: [id], mounts: [a]}, steps: *no-volume}
volume-unused-host-path: {volumes: {a: {hostPath: {path: /run/%NS%/absent, type: Socket}}}, c: {command: [id]}}
volume-host-path:
  volumes: {dir: {hostPath: {path: /run/%NS%/a/b, type: DirectoryOrCreate}}, file: {hostPath: {path: /run/%NS%-file, type: FileOrCreate}}, any: {hostPath: {path: /run/%NS%/any}}}
  spec: {securityContext: {fsGroup: 4000}}
  c: {command: [look, mounts, /v], mounts: [dir, file, any]}
volume-host-path-type: {volumes: {a: {hostPath: {path: /etc/passwd, type: Directory}}}, c: {command: [id], mounts: [a]}, steps: *no-volume}
volume-propagation:
  volumes: *disk
  c: {command: [look, mounts], volumeMounts: [{name: disk, mountPath: /v/slave, mountPropagation: HostToContainer}, {name: disk, mountPath: /v/ro, readOnly: true, recursiveReadOnly: IfPossible}]}
volume-nested:
  volumes: {<<: *disk, cm: {configMap: {name: cm}}, secret: {secret: {secretName: secret}}}
  c: {command: [look, /v], volumeMounts: [{name: secret, mountPath: /v/a/cm/inner}, {name: cm, mountPath: /v/a/cm}, {name: disk, mountPath: /v/a/}]}
volume-of-image: {c: {image: "twin:volume", run: look mounts /data /absent; touch /data/new, securityContext: {readOnlyRootFilesystem: true}}}
volume-image: {needs: containerd 2, volumes: {image: {image: {reference: "twin:second", pullPolicy: Never}}}, c: {run: look /v/image/data; look mounts | grep /v/, mounts: [image]}}
volume-no-token: {spec: {automountServiceAccountToken: false}, c: {command: [look, root]}}
volume-updated:
  volumes: {cm: {configMap: {name: changing}}, down: {downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}}
  c: {run: 'until [ -e /v/cm/new ] && [ -s /v/down/labels ]; do sleep 1; done; sleep 1; look /v/cm; cat /v/cm/a /v/file /v/down/labels', mounts: [cm, down],
    volumeMounts: [{name: cm, mountPath: /v/file, subPath: a}]}
  steps: [*ready, {change: "k patch configmap changing -p '{\"data\": {\"a\": \"fresh\", \"gone\": null, \"new\": \"x\"}}'; sleep 3; k label pod $POD a=b"}, *ended, *logs]
volume-source-deleted:
  spec: *always
  volumes: {cm: {configMap: {name: vanishing}}}
  c: {run: 'cat /v/cm/a; echo; until [ -e /tmp/stop ]; do sleep 1; done', mounts: [cm]}
  steps: [*ready, {stop: 'k delete configmap vanishing; sleep 5; k exec $POD -- touch /tmp/stop'}, {wait: c=running/1}, {sleep: 2}, *logs]
volume-beside-deleted:
  volumes: {first: {configMap: {name: pruned}}, second: {secret: {secretName: renewed}}}
  c: {run: 'until grep new /v/second/a; do sleep 1; done', mounts: [first, second]}
  steps: [*ready, {change: "k delete configmap pruned; sleep 5; k patch secret renewed -p '{\"stringData\": {\"a\": \"new\"}}'; k label pod $POD a=b"}, *ended]
volume-over-limit: {volumes: {disk: {emptyDir: {sizeLimit: 1Mi}}}, c: {run: head -c 5000000 /dev/urandom > /v/disk/big; sleep 900, mounts: [disk]}}
sub-path-new:
  spec: {securityContext: {<<: *user, fsGroup: 4000}}
  volumes: {<<: *disk, memory: {emptyDir: {medium: Memory}}}
  c: {command: [look, /v], mounts: [disk], env: [{name: D, value: x}],
    volumeMounts: [{name: disk, mountPath: /v/sub, subPath: a/b}, {name: disk, mountPath: /v/expr, subPathExpr: $(D)/y}, {name: memory, mountPath: /v/memory, subPath: m}]}
sub-path-file:
  volumes: {cm: {configMap: {name: cm, defaultMode: 0755}}}
  c: {run: look /v; look mounts | grep /v/; echo x > /v/file, volumeMounts: [{name: cm, mountPath: /v/file, subPath: a}, {name: cm, mountPath: /v/typo, subPath: absent}]}
sub-path-typo-on-file: {volumes: {cm: {configMap: {name: cm}}}, c: {command: [id], volumeMounts: [{name: cm, mountPath: /etc/group, subPath: absent}]}}
sub-path-unset-variable: {volumes: *disk, c: {command: [id], volumeMounts: [{name: disk, mountPath: /v, subPathExpr: $(UNSET)}]}, steps: &refused [{wait: 'c=\w*(Err|Completed)'}, {status: stuck}, *logs]}
sub-path-in-config:
  volumes: {cm: {configMap: {name: cm}}, secret: {secret: {secretName: secret}}}
  c: {run: look /v; cat /v/cm/extra, mounts: [cm], volumeMounts: [{name: secret, mountPath: /v/cm/extra, subPath: a}]}
sub-path-empty-variable:
  volumes: *disk
  init: {first: {run: mkdir -p /v/disk/tenants/other, mounts: [disk]}}
  c: {command: [ls, /v], env: [{name: TENANT, valueFrom: {fieldRef: {fieldPath: "metadata.labels['absent']"}}}], volumeMounts: [{name: disk, mountPath: /v, subPathExpr: tenants/$(TENANT)}]}
  steps: *refused
volume-downward-text:
  metadata: {annotations: {emoji: "done ✔️", hindi: "नमस्ते", accent: "cafe\u0301", space: "a\u00a0b", quote: "it's", colour: "\e[1m"}}
  volumes: {down: {downwardAPI: {items: [{path: notes, fieldRef: {fieldPath: metadata.annotations}}]}}}
  c: {run: "grep -v ^kubernetes.io /v/down/notes | sed 's/^/@/; s/=/ /'", mounts: [down]}
volume-memory-large:
  volumes: {memory: {emptyDir: {medium: Memory}}}
  c: {run: stat -f -c %bx%S /v/memory, mounts: [memory], resources: {requests: {memory: 16Mi}, limits: {memory: 20Gi}}}
volume-many-keys:
  volumes: {many: {secret: {secretName: many}}}
  c: {run: ls /v/many | wc -l, mounts: [many]}
  before: seq -f k%g=v 5000 | k create secret generic many --from-env-file=/dev/stdin
volume-over-etc: {volumes: {cm: {configMap: {name: cm}}}, c: {run: look names; ls /etc, volumeMounts: [{name: cm, mountPath: /etc}]}}
volume-over-secrets: {volumes: {secret: {secret: {secretName: secret}}}, c: {run: ls /var/run/secrets /var/run/secrets/*/*, volumeMounts: [{name: secret, mountPath: /var/run/secrets}]}}
volume-for-debugger:
  volumes: {cm: {configMap: {name: cm}}}
  c: {run: *idle}
  steps: [*ready, {debug: "k debug $POD -q --profile=general --image=twin:plain --image-pull-policy=Never -c e --custom=<(echo '{\"volumeMounts\": [{\"name\": \"cm\", \"mountPath\": \"/v\"}]}') -- cat /v/a"},
    {wait: e=(Completed|Error)}, {logs: e}]
volume-token:
  volumes: {token: {projected: {defaultMode: 0444, sources: [{serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}}]}}}
  c: {run: "look /v; cut -d. -f2 /v/token/token | tr _- /+ | base64 -d 2> /dev/null | grep -o '.aud.:[^]]*'", mounts: [token], securityContext: *user}
  more: {other: {run: "true", securityContext: {runAsUser: 2000}}}
