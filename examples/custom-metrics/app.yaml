# An application that counts its connections, and its Service. After half a minute,
#   kubectl get --raw /apis/custom.metrics.k8s.io/v1beta1/namespaces/default/services/counting/http_requests
# prints its connections per second.
apiVersion: v1
kind: ConfigMap
metadata:
  name: counting
data:
  default.conf: |
    server {
      listen 80;
      location / {
        return 200 "hello\n";
      }
      location = /metrics {
        default_type text/plain;
        # The number of this very connection: a new one each time.
        keepalive_timeout 0;
        return 200 "# TYPE http_requests_total counter\nhttp_requests_total $connection\n";
      }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: counting
spec:
  replicas: 2
  selector:
    matchLabels: {app: counting}
  template:
    metadata:
      labels: {app: counting}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "80"
    spec:
      containers:
      - name: web
        image: nginx:1.23
        ports: [{containerPort: 80}]
        volumeMounts: [{name: conf, mountPath: /etc/nginx/conf.d}]
      volumes:
      - name: conf
        configMap: {name: counting}
---
apiVersion: v1
kind: Service
metadata:
  name: counting
spec:
  selector: {app: counting}
  ports: [{port: 80}]
