# Keeps each pod of app.yaml at about ten connections a second, by the pods' own counter `http_requests_total`.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: counting
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: counting}
  minReplicas: 2
  maxReplicas: 6
  metrics:
  - type: Pods
    pods:
      metric: {name: http_requests}
      target: {type: AverageValue, averageValue: "10"}
