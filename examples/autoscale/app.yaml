# A web page that costs CPU, and an autoscaler that keeps each of its pods half busy.
apiVersion: v1
kind: ConfigMap
metadata:
  name: sums
data:
  sum: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    i=0
    while [ $i -lt 20000 ]; do i=$((i + 1)); done
    echo "$HOSTNAME counted to $i"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sums
spec:
  selector:
    matchLabels: {app: sums}
  template:
    metadata:
      labels: {app: sums}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: httpd
        image: busybox:1.36
        command: [httpd, -f, -p, "8080", -h, /www]
        ports: [{containerPort: 8080}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        resources:
          requests: {cpu: 100m} # what 100 % means to the autoscaler
          limits: {cpu: 200m}
        volumeMounts: [{name: pages, mountPath: /www/cgi-bin}]
      volumes:
      - name: pages
        configMap: {name: sums, defaultMode: 0755}
---
apiVersion: v1
kind: Service
metadata:
  name: sums
spec:
  selector: {app: sums}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: sums
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: sums}
  minReplicas: 1
  maxReplicas: 5
  metrics:
  - type: Resource
    resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}
  behavior:
    scaleDown: {stabilizationWindowSeconds: 60} # the usual 300 is long for a tour
