# Seeds for the targets that read API objects. The first is the pod that patches apply to.
apiVersion: v1
kind: Pod
metadata: {name: p, namespace: a, labels: {app: a}, annotations: {a: b}, finalizers: [a/b], ownerReferences: [{apiVersion: v1, kind: A, name: a, uid: u}]}
spec:
  serviceAccountName: a
  tolerations: [{key: a, operator: Exists}]
  imagePullSecrets: [{name: a}]
  schedulingGates: [{name: a}]
  securityContext: {sysctls: [{name: a.b, value: "1"}]}
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule, matchLabelKeys: [app], labelSelector: {matchExpressions: [{key: a, operator: In, values: [b]}]}}]
  containers:
  - name: c
    image: a:1
    env: [{name: A, value: $(B)}, {name: C, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}]
    ports: [{name: p, containerPort: 80, hostPort: 80}]
    resources: {limits: {cpu: 1, memory: 1Gi}}
    volumeMounts: [{name: v, mountPath: /v}]
    livenessProbe: {httpGet: {port: p}, periodSeconds: 1}
  volumes: [{name: v, projected: {sources: [{secret: {name: a, items: [{key: a, path: a}]}}]}}, {name: w, emptyDir: {}}]
status: {conditions: [{type: a, status: "True"}], podIPs: [{ip: 10.0.0.1}], containerStatuses: [{name: c, restartCount: 1, state: {terminated: {exitCode: 1}}}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: s, namespace: a}
spec:
  replicas: 1
  selector: {matchLabels: {app: a}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1, maxUnavailable: 10%}}
  volumeClaimTemplates: [{metadata: {name: v}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
  template: {metadata: {labels: {app: a}}, spec: {containers: [{name: c, image: a, volumeMounts: [{name: v, mountPath: /v}]}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: j, namespace: a}
spec:
  completionMode: Indexed
  completions: 5
  parallelism: 2
  backoffLimitPerIndex: 1
  successPolicy: {rules: [{succeededIndexes: "0,2-3", succeededCount: 1}]}
  podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {containerName: c, operator: In, values: [1]}}]}
  template: {spec: {restartPolicy: Never, containers: [{name: c, image: a}]}}
status: {completedIndexes: "0-1", failedIndexes: "3", uncountedTerminatedPods: {succeeded: [a], failed: [b]}}
---
apiVersion: v1
kind: Service
metadata: {name: s, namespace: a}
spec: {type: LoadBalancer, selector: {a: b}, externalIPs: [10.0.0.1], loadBalancerSourceRanges: [10.0.0.0/8], ports: [{name: a, port: 80, nodePort: 30000}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: e, namespace: a}
addressType: IPv4
endpoints: [{addresses: [10.0.0.1], hints: {forZones: [{name: a}]}}]
ports: [{name: a, port: 80}]
---
apiVersion: v1
kind: Endpoints
metadata: {name: e, namespace: a}
subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{name: a, port: 80}]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: c, namespace: a}
data: {a: b}
binaryData: {c: YQ==}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: r, namespace: a}
rules: [{apiGroups: [""], resources: [pods], verbs: [get], resourceNames: [a]}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: i, namespace: a}
spec: {tls: [{hosts: [a.b]}], rules: [{host: "*.a.b", http: {paths: [{path: /a, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: as.b.c}
spec:
  group: b.c
  scope: Namespaced
  names: {plural: as, kind: A}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: a, type: string, jsonPath: .a}]
    schema: {openAPIV3Schema: {type: object, properties: {a: {type: array, default: [{}], items: {type: object, properties: {b: {type: string, default: c, enum: [c]}}}}}}}
