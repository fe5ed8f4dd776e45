# The objects of describe.ts and edit.ts. Markup and escape codes are in every field that takes them.
apiVersion: v1
kind: Namespace
metadata: { name: market }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: clerk, namespace: market }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: settings, namespace: market }
data:
  mode: production
  windows.ini: "[main]\r\nport=1\r\n"
  banner.html: "\e[31m<img src=x onerror=alert(1)>\u202e"
---
apiVersion: v1
kind: Secret
metadata:
  name: database
  namespace: market
  annotations:
    kubectl.kubernetes.io/last-applied-configuration: '{"kind":"Secret","stringData":{"password":"hunter2"}}'
stringData: { password: hunter2, user: market }
data: { key.der: AP/+gA0KAQ== }
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: orders }
spec:
  storageClassName: manual
  capacity: { storage: 1Gi }
  accessModes: [ReadWriteOnce]
  hostPath: { path: /tmp/orders, type: DirectoryOrCreate }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: orders, namespace: market }
spec:
  storageClassName: manual
  volumeName: orders
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 1Gi } }
---
apiVersion: v1
kind: Pod
metadata:
  name: till
  namespace: market
  labels: { app: till }
  annotations: { note: &markup "\e[31m<img src=x onerror=alert(1)>\u202e" }
spec:
  nodeName: node-1
  serviceAccountName: clerk
  terminationGracePeriodSeconds: 0
  tolerations: [{ key: dedicated, value: market, effect: NoSchedule }]
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "exec httpd -f -p 8080", *markup]
      ports: [{ name: http, containerPort: 8080 }]
      resources: { requests: { cpu: 15m, memory: 16Mi }, limits: { memory: 64Mi } }
      readinessProbe: { tcpSocket: { port: http } }
      env:
        - { name: BANNER, value: *markup }
        - { name: PASSWORD, valueFrom: { secretKeyRef: { name: database, key: password } } }
      volumeMounts: [{ name: orders, mountPath: /orders }, { name: settings, mountPath: /etc/market, readOnly: true }]
  volumes:
    - { name: orders, persistentVolumeClaim: { claimName: orders } }
    - { name: settings, configMap: { name: settings } }
---
apiVersion: v1
kind: Service
metadata: { name: till, namespace: market }
spec: { selector: { app: till }, ports: [{ name: http, port: 80, targetPort: http }] }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: till, namespace: market }
spec:
  ingressClassName: caravel
  rules:
    - host: till.example.com
      http: { paths: [{ path: /pay, pathType: Prefix, backend: { service: { name: till, port: { number: 80 } } } }] }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: till, namespace: market }
spec:
  podSelector: { matchLabels: { app: till } }
  ingress:
    - from: [{ namespaceSelector: { matchLabels: { team: sales } } }, { ipBlock: { cidr: 10.0.0.0/8 } }]
      ports: [{ port: 8080 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: stuck, namespace: market }
spec:
  selector: { matchLabels: { app: stuck } }
  template:
    metadata: { labels: { app: stuck } }
    spec: { schedulerName: none, containers: [{ name: main, image: "busybox:1.36" }] }
---
apiVersion: batch/v1
kind: CronJob
metadata: { name: report, namespace: market }
spec:
  schedule: "0 0 29 2 *"
  jobTemplate:
    spec:
      template:
        spec: { nodeName: node-1, restartPolicy: Never, containers: [{ name: main, image: "busybox:1.36" }] }
---
apiVersion: v1
kind: ResourceQuota
metadata: { name: counts, namespace: market }
spec: { hard: { services.loadbalancers: "2" } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: clerk, namespace: market }
rules:
  - { apiGroups: [""], resources: [configmaps, pods], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: ["\e[31m<img src=x onerror=alert(1)>"], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: clerk, namespace: market }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: clerk }
subjects: [{ kind: ServiceAccount, name: clerk }, { kind: User, name: "\e[31m<img src=x onerror=alert(1)>" }]
---
apiVersion: v1
kind: Event
metadata: { name: till.1, namespace: market }
involvedObject: { apiVersion: v1, kind: Service, namespace: market, name: till }
type: Warning
reason: Example
message: "\e[31m<img src=x onerror=alert(1)> A message that is far longer than its column is wide, in any window, wraps onto more lines, so that it is read to its very last word."
