apiVersion: v1
kind: Node
metadata:
  name: APP
  labels: {kubernetes.io/hostname: APP, topology.kubernetes.io/zone: one}
  annotations: {network.caravel.io/ports-in-use: TCP/80}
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
---
{apiVersion: v1, kind: Service, metadata: {name: APP-external, namespace: a}, spec: {ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: APP-external, namespace: a}, subsets: [{addresses: [{ip: 198.51.100.NUM}], ports: [{port: 80}]}]}
---
{apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 10.43.1.NUM}, spec: {parentRef: {resource: services, namespace: a, name: APP}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: APP-path, namespace: a}
spec:
  ingressClassName: caravel
  tls: [{hosts: [shared.test], secretName: APP}]
  rules: [{host: shared.test, http: {paths: [{path: /APP, pathType: Prefix, backend: {service: {name: APP, port: {number: 80}}}}]}}]
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token, metadata: {name: APP, namespace: a, annotations: {kubernetes.io/service-account.name: APP}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: APP, labels: {app: APP}}, rules: [{apiGroups: [APP], resources: [things], verbs: [get]}]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: APP-csi}
spec:
  storageClassName: csi
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  csi: {driver: csi.test, volumeHandle: APP}
  claimRef: {namespace: a, name: APP-csi}
  persistentVolumeReclaimPolicy: Retain
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: APP-csi, namespace: a}
spec: {storageClassName: csi, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: APP-local, namespace: a, annotations: {volume.kubernetes.io/selected-node: APP}}
spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaimTemplate, metadata: {name: APP, namespace: a}, spec: {spec: {}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: APP}
spec:
  driver: gpu.test
  nodeName: APP
  pool: {name: APP, generation: 1, resourceSliceCount: 1}
  devices: [{name: used}, {name: broken, taints: [{key: broken, effect: NoExecute}]}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: APP, namespace: a}
spec: {}
status: {allocation: {devices: {results: [{request: r, driver: gpu.test, pool: APP, device: used}]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: APP-claims, namespace: a}
spec:
  nodeName: APP
  containers: [{name: c, image: v1}]
  resourceClaims: [{name: named, resourceClaimName: APP}, {name: generated, resourceClaimTemplateName: APP}]
  volumes:
  - {name: csi, persistentVolumeClaim: {claimName: APP-csi}}
  - {name: scratch, ephemeral: {volumeClaimTemplate: {spec: {storageClassName: local-path, accessModes: [ReadWriteOnce]}}}}
status: {phase: Running}
