# What a Prometheus needs for prometheus.yml. Run its pod under this service account.
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus, namespace: monitoring}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: caravel-prometheus}
rules:
- {apiGroups: [""], resources: [endpoints, nodes, pods, services], verbs: [list, watch]}
- {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
- {nonResourceURLs: [/metrics, /metrics/state], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: caravel-prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: caravel-prometheus}
subjects:
- {kind: ServiceAccount, name: prometheus, namespace: monitoring}
