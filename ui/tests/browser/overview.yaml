# What overview.ts finds broken, and the routes that it follows. All of it is in the namespace "shop".
apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: crash, namespace: shop }
spec:
  replicas: 2
  selector: { matchLabels: { app: crash } }
  template:
    metadata: { labels: { app: crash } }
    spec:
      containers:
        - name: main
          image: busybox:1.36
          command: [sh, -c, 'printf "\033[31m<img src=x onerror=alert(1)>" > /dev/termination-log; exit 3']
---
apiVersion: v1
kind: Pod
metadata: { name: no-image, namespace: shop }
spec:
  containers: [{ name: main, image: "absent:1", imagePullPolicy: Never }]
---
apiVersion: v1
kind: Pod
metadata: { name: too-big, namespace: shop }
spec:
  containers: [{ name: main, image: "busybox:1.36", resources: { requests: { cpu: "4000" } } }]
---
apiVersion: batch/v1
kind: Job
metadata: { name: migrate, namespace: shop }
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{ name: main, image: "busybox:1.36", command: [sh, -c, "exit 7"] }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: refused, namespace: shop }
spec:
  selector: { matchLabels: { app: refused } }
  template:
    metadata: { labels: { app: refused } }
    spec:
      serviceAccountName: absent
      containers: [{ name: main, image: "busybox:1.36" }]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: data, namespace: shop }
spec: { storageClassName: absent, accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
---
# It waits for its first pod, which is no problem.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: unused, namespace: shop }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
---
apiVersion: v1
kind: Pod
metadata: { name: store, namespace: shop, labels: { app: store } }
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "mkdir /www; echo open > /www/index.html; httpd -f -p 8080 -h /www"]
      ports: [{ name: http, containerPort: 8080 }]
---
apiVersion: v1
kind: Service
metadata: { name: store, namespace: shop }
spec: { selector: { app: store }, ports: [{ port: 80, targetPort: http }] }
---
apiVersion: v1
kind: Service
metadata: { name: crash, namespace: shop }
spec: { selector: { app: crash }, ports: [{ port: 80 }] }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: shop, namespace: shop }
spec:
  ingressClassName: caravel
  rules:
    - host: shop.test
      http:
        paths:
          - { path: /, pathType: Prefix, backend: { service: { name: store, port: { number: 80 } } } }
          - { path: /cart, pathType: Prefix, backend: { service: { name: crash, port: { number: 80 } } } }
          - { path: /old, pathType: Prefix, backend: { service: { name: store, port: { number: 81 } } } }
          - path: /<img src=x onerror=alert(1)>
            pathType: ImplementationSpecific
            backend: { service: { name: absent, port: { number: 80 } } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: dev, namespace: shop }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit }
subjects: [{ kind: Group, name: dev }]
