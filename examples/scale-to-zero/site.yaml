# A site that has no pod while nobody uses it. The Ingress proxy holds the first request until one serves:
#   curl -H 'Host: sleepy.example.com' http://NODE/
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sleepy
spec:
  # No `replicas`: the autoscaler owns that field.
  selector:
    matchLabels: {app: sleepy}
  template:
    metadata:
      labels: {app: sleepy}
    spec:
      containers:
      - name: web
        image: nginx:1.23
        ports: [{containerPort: 80}]
        readinessProbe: {httpGet: {path: /, port: 80}}
---
apiVersion: v1
kind: Service
metadata:
  name: sleepy
spec:
  selector: {app: sleepy}
  ports: [{port: 80}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: sleepy
spec:
  ingressClassName: caravel
  rules:
  - host: sleepy.example.com
    http:
      paths:
      - path: /
        pathType: Prefix
        backend:
          service: {name: sleepy, port: {number: 80}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: sleepy
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: sleepy}
  minReplicas: 0
  maxReplicas: 5
  metrics:
  - type: Object
    object:
      describedObject: {apiVersion: v1, kind: Service, name: sleepy}
      metric: {name: requests-in-flight}
      target: {type: AverageValue, averageValue: "10"} # for each pod
  behavior:
    scaleDown: {stabilizationWindowSeconds: 30} # the idle time before it sleeps; the default is 300
