# Workloads that roll out. Each keeps `min-available` ready pods, which have its name as their label `app`.
{apiVersion: v1, kind: Namespace, metadata: {name: a}}
---
{apiVersion: v1, kind: Node, metadata: {name: one}, status: {conditions: [{type: Ready, status: "True"}]}}
---
{apiVersion: v1, kind: Node, metadata: {name: two}, status: {conditions: [{type: Ready, status: "True"}]}}
---
{apiVersion: v1, kind: Node, metadata: {name: three}, status: {conditions: [{type: Ready, status: "True"}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: surging, namespace: a, annotations: {min-available: "5"}}
spec:
  replicas: 5
  strategy: {rollingUpdate: {maxSurge: 3, maxUnavailable: 0}}
  revisionHistoryLimit: 0
  selector: {matchLabels: {app: surging}}
  template: {metadata: {labels: {app: surging}}, spec: {containers: [{name: c, image: v1}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: replacing, namespace: a, annotations: {min-available: "3"}}
spec:
  replicas: 5
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 2}}
  revisionHistoryLimit: 0
  selector: {matchLabels: {app: replacing}}
  template: {metadata: {labels: {app: replacing}}, spec: {containers: [{name: c, image: v1}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database, namespace: a, annotations: {min-available: "2"}}
spec:
  replicas: 3
  updateStrategy: {type: RollingUpdate}
  revisionHistoryLimit: 0
  selector: {matchLabels: {app: database}}
  template: {metadata: {labels: {app: database}}, spec: {containers: [{name: c, image: v1}]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: a, annotations: {min-available: "3"}}
spec:
  updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  revisionHistoryLimit: 0
  selector: {matchLabels: {app: agent}}
  template: {metadata: {labels: {app: agent}}, spec: {containers: [{name: c, image: v1}]}}
