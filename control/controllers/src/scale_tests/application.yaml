apiVersion: v1
kind: Node
metadata: {name: APP, labels: {kubernetes.io/hostname: APP}}
spec: {}
status: {conditions: [{type: Ready, status: "True"}], addresses: [{type: InternalIP, address: 192.0.2.NUM}]}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: APP, namespace: kube-node-lease}, spec: {holderIdentity: APP}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: APP, namespace: a}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: APP, namespace: a, ownerReferences: [{apiVersion: v1, kind: ServiceAccount, name: APP, uid: ServiceAccount-APP}]}}
---
{apiVersion: v1, kind: Event, metadata: {name: APP, namespace: a}, involvedObject: {kind: Pod, name: APP}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: APP, namespace: a}
spec:
  replicas: 2
  selector: {matchLabels: {all: apps, app: APP}}
  strategy: {type: RollingUpdate}
  template: {metadata: {labels: {all: apps, app: APP}}, spec: {containers: [{name: c, image: v1, resources: {requests: {memory: 1Mi}}}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: APP, namespace: a}
spec:
  replicas: 1
  selector: {matchLabels: {app: APP-db}}
  template: {metadata: {labels: {app: APP-db}}, spec: {containers: [{name: c, image: v1}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {storageClassName: manual, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: APP}
spec: {storageClassName: manual, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /APP}, persistentVolumeReclaimPolicy: Retain}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: APP, namespace: a}
spec: {replicas: 1, selector: {app: APP-old}, template: {metadata: {labels: {app: APP-old}}, spec: {containers: [{name: c, image: v1}]}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: APP, namespace: a}
spec:
  parallelism: 1
  completions: 1
  selector: {matchLabels: {app: APP-job}}
  template: {metadata: {labels: {app: APP-job}}, spec: {restartPolicy: Never, containers: [{name: c, image: v1}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: APP, namespace: a}
spec: {schedule: "0 0 1 6 *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: v1}]}}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: APP-running, namespace: a, labels: {all: apps, app: APP}}
spec: {nodeName: APP, containers: [{name: c, image: v1}]}
status: {phase: Running, podIP: 10.42.NUM.2, podIPs: [{ip: 10.42.NUM.2}], conditions: [{type: Ready, status: "True"}, {type: DisruptionTarget, status: "False"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: APP-done, namespace: a, labels: {all: apps}, finalizers: [batch.kubernetes.io/job-tracking]}
spec: {nodeName: APP, containers: [{name: c, image: v1}]}
status: {phase: Succeeded}
---
{apiVersion: v1, kind: Service, metadata: {name: APP, namespace: a}, spec: {selector: {all: apps, app: APP}, clusterIP: 10.43.1.NUM, ports: [{port: 80}]}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: APP, namespace: a}, spec: {maxUnavailable: 1, selector: {matchLabels: {all: apps, app: APP}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: APP, namespace: a}
spec: {rules: [{host: APP.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: APP, port: {number: 80}}}}]}}]}
