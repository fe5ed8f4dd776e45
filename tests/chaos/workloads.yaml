# What runs while tests/chaos/nodes breaks nodes. @SHARED@ is a directory that all nodes see.
apiVersion: apps/v1
kind: Deployment
metadata: {name: deployment}
spec:
  replicas: 3
  selector: {matchLabels: {app: deployment}}
  template:
    metadata: {labels: {app: deployment}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "1000000"]}]
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: replica-set}
spec:
  replicas: 2
  selector: {matchLabels: {app: replica-set}}
  template:
    metadata: {labels: {app: replica-set}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "1000000"]}]
---
apiVersion: v1
kind: ReplicationController
metadata: {name: controller}
spec:
  replicas: 2
  template:
    metadata: {labels: {app: controller}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "1000000"]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "1000000"]}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: cron}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        metadata: {labels: {app: cron}}
        spec:
          terminationGracePeriodSeconds: 1
          restartPolicy: Never
          containers: [{name: main, image: "busybox:1.36", command: ["true"]}]
---
# While it runs, each pod appends its UID to the file of its name.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: stateful}
spec:
  replicas: 4
  serviceName: stateful
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: stateful}}
  template:
    metadata: {labels: {app: stateful}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: shared, hostPath: {path: "@SHARED@"}}]
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'while :; do echo $POD >> /shared/$HOSTNAME; sleep 0.2; done']
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]
        volumeMounts: [{name: shared, mountPath: /shared}]
