# Resources
qos-burstable: {c: {command: [look, cgroup], resources: *small}}
qos-guaranteed: {c: {command: [look, cgroup], resources: {limits: {cpu: 50m, memory: 64Mi}}}}
qos-tiny-cpu: {c: {command: [cat, /sys/fs/cgroup/cpu/cpu.cfs_quota_us, /sys/fs/cgroup/cpu/cpu.shares], resources: {limits: {cpu: 9m}, requests: {cpu: 1m}}}}
qos-large-request: {c: {command: [look, cgroup], resources: {requests: {memory: 200Mi}}}}
qos-sidecar:
  init: {side: {run: look cgroup; trap 'exit 0' TERM; sleep 900 & wait, restartPolicy: Always, resources: {requests: {memory: 1Mi}}}}
  c: {run: look cgroup; sleep 3, resources: {requests: {memory: 200Mi}}}
qos-cluster-critical: {spec: {priorityClassName: system-cluster-critical}, c: {command: [look, cgroup]}}
qos-critical: {spec: {priorityClassName: system-node-critical}, c: {command: [look, cgroup]}}
qos-pod-level: {spec: {resources: *small}, c: {command: [look, cgroup]}}
oom-main: {c: {run: sleep 2; exec dd if=/dev/zero of=/dev/null bs=200M count=1, resources: {limits: {memory: 32Mi}}}}
oom-child: {c: {run: "sleep 2; dd if=/dev/zero of=/dev/null bs=200M count=1; echo survived $? >&2; sleep 3", resources: {limits: {memory: 32Mi}}}}
oom-child-then-error: {c: {run: sleep 2; dd if=/dev/zero of=/dev/null bs=200M count=1; sleep 3; exit 3, resources: {limits: {memory: 32Mi}}}}
disk-over-limit: {c: {run: head -c 9000000 /dev/urandom > /tmp/big; sleep 900, resources: {limits: {ephemeral-storage: 2Mi}}}, steps: [*ended, {status: end}]}
reject-cpu: {c: {command: [id], resources: {requests: {cpu: "500"}}}}
reject-resource: {c: {command: [id], resources: {limits: {example.com/gpu: "1"}}}}
reject-selector: {spec: {nodeSelector: {absent: label}}, c: {command: [id]}}
reject-os: {spec: {os: {name: windows}}, c: {command: [id]}}
resize-in-place:
  spec: *always
  c: {run: *idle, resources: *small}
  steps: [*ready, {resize: "k patch pod $POD --subresource resize -p '{\"spec\": {\"containers\": [{\"name\": \"c\", \"resources\": {\"requests\": {\"cpu\": \"20m\"}, \"limits\": {\"cpu\": \"300m\", \"memory\": \"128Mi\"}}}]}}'"},
    {event: ResizeCompleted}, {status: resized}, {look: k exec $POD -- look cgroup}]
resize-restart:
  spec: *always
  c: {run: *idle, resources: *small, resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]}
  steps: [*ready, {resize: "k patch pod $POD --subresource resize -p '{\"spec\": {\"containers\": [{\"name\": \"c\", \"resources\": {\"limits\": {\"memory\": \"48Mi\"}}}]}}'"},
    {wait: c=running/1}, {event: ResizeCompleted}, {status: resized}, {look: k exec $POD -- look cgroup}]

# Eviction
evict-pod-storage:
  volumes: *disk
  c: {run: head -c 3000000 /dev/urandom > /v/disk/big; sleep 900, mounts: [disk], resources: {limits: {ephemeral-storage: 2Mi}}}
  steps: [*ended, {status: end}]
evict-memory-pressure:
  alone: true
  others: {within-request: {c: {run: *idle, resources: *small}}}
  c: {run: dd if=/dev/zero bs=1600M count=1 | sleep 900, resources: {requests: {memory: 16Mi}}}
  steps:
  - {pressure: kubectl wait node/$NODE --for=condition=MemoryPressure --timeout=100s}
  - {best-effort: "k run late --image=twin:plain --restart=Never --overrides='{\"spec\": {\"nodeName\": \"'$NODE'\"}}' &&
      k wait pod/late --for=jsonpath={.status.reason} && k get pod late -o 'jsonpath={.status.phase} {.status.reason}: {.status.message}'"}
  - *ended
  - {status: end}
  - {relief: kubectl wait node/$NODE --for=condition=MemoryPressure=false --timeout=100s}
  - {other: "k get pod within-request -o jsonpath={.status.phase}"}
