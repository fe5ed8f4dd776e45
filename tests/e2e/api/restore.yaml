# The application of restore.sh, which replaces NAMESPACE, and SERVER_IP with the API server's address.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: NAMESPACE}
provisioner: rancher.io/local-path
reclaimPolicy: Retain
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pages}
spec: {storageClassName: NAMESPACE, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: web, image: "busybox:1.36", command: [httpd, -f, -h, /www], volumeMounts: [{name: pages, mountPath: /www}]}]
      volumes: [{name: pages, persistentVolumeClaim: {claimName: pages}}]
---
# As its autoscaler leaves it, which scale-to-zero.sh checks.
apiVersion: apps/v1
kind: Deployment
metadata: {name: sleeper, annotations: {caravel.io/autoscaled-to-zero: "true"}}
spec:
  replicas: 0
  selector: {matchLabels: {app: sleeper}}
  template:
    metadata: {labels: {app: sleeper}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: web, image: "busybox:1.36", command: [sh, -c, "echo awake > /tmp/index.html; exec httpd -f -h /tmp"]}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: sleeper}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: sleeper}
  minReplicas: 0
  maxReplicas: 1
  metrics:
  - type: Object
    object:
      describedObject: {apiVersion: v1, kind: Service, name: sleeper}
      metric: {name: requests-in-flight}
      target: {type: AverageValue, averageValue: 10}
---
{apiVersion: v1, kind: Service, metadata: {name: sleeper}, spec: {selector: {app: sleeper}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: headless}, spec: {clusterIP: None, selector: {app: web}}}
---
{apiVersion: v1, kind: Service, metadata: {name: alias}, spec: {type: ExternalName, externalName: headless.NAMESPACE.svc.cluster.local}}
---
{apiVersion: v1, kind: Service, metadata: {name: by-endpoints}, spec: {type: NodePort, ports: [{port: 443}]}}
---
# The controller's label remains when a Service's selector is removed.
apiVersion: v1
kind: Endpoints
metadata: {name: by-endpoints, labels: {endpoints.kubernetes.io/managed-by: endpoint-controller}}
subsets: [{addresses: [{ip: SERVER_IP}], ports: [{port: 6443}]}]
---
{apiVersion: v1, kind: Service, metadata: {name: by-slice}, spec: {type: NodePort, ports: [{port: 443}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: by-slice, labels: {kubernetes.io/service-name: by-slice}}
addressType: IPv4
endpoints: [{addresses: [SERVER_IP]}]
ports: [{port: 6443}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: sites}
spec:
  rules:
  - {host: web.NAMESPACE.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}
  - {host: sleeper.NAMESPACE.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: sleeper, port: {number: 80}}}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: main}
spec: {gatewayClassName: caravel, listeners: [{name: http, port: 8080, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: main}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: v1
kind: Secret
metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}
type: kubernetes.io/service-account-token
