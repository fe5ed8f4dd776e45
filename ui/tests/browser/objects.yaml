apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: busybox:1.36
          command: [sh, -c, 'echo started; printf "\033[31mred\033[0m <img src=x onerror=alert(1)>\n"; sleep 3600']
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: busy }
spec:
  selector: { matchLabels: { app: busy } }
  template:
    metadata: { labels: { app: busy } }
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: busybox:1.36
          command: [sh, -c, "while :; do :; done"]
          resources: { limits: { cpu: 20m } }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: { name: busy }
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: busy }
  maxReplicas: 2
  metrics: [{ type: Resource, resource: { name: cpu, target: { type: Utilization, averageUtilization: 10 } } }]
---
apiVersion: v1
kind: Pod
metadata: { name: greedy }
spec:
  containers: [{ name: main, image: "busybox:1.36", resources: { requests: { cpu: "4000" } } }]
---
apiVersion: v1
kind: Pod
metadata: { name: loose, labels: { app: loose } }
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 0
  containers: [{ name: main, image: "busybox:1.36", command: [sleep, "3600"] }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: loose }
spec: { minAvailable: 1, selector: { matchLabels: { app: loose } } }
---
# A page that anyone may open through the pod proxy, and that reports what its scripts can reach.
apiVersion: v1
kind: Pod
metadata: { name: page }
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, 'mkdir /www; echo "$PAGE" > /www/index.html; echo serving; httpd -f -p 8080 -h /www']
      env:
        - name: PAGE
          value: |
            <body><script>
              let storage;
              try { storage = JSON.stringify(sessionStorage) } catch (error) { storage = error.name }
              document.body.append("origin " + origin + ", storage " + storage)
            </script>
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: "<img src=x onerror=alert(1)>" }
rules: [{ apiGroups: [""], resources: [pods/proxy], verbs: [get] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: public-pages }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "<img src=x onerror=alert(1)>" }
subjects: [{ kind: User, name: "system:anonymous" }]
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: viewer }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: viewers }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
subjects: [{ kind: ServiceAccount, name: viewer, namespace: default }, { kind: Group, name: "oidc:dev" }]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: sails.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { plural: sails, kind: Sail }
  versions:
    - name: v1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
      additionalPrinterColumns: [{ name: Cloth, type: string, jsonPath: .spec.cloth }]
