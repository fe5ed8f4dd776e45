# Used by the alerts and the dashboard.
groups:
- name: caravel-recording
  rules:
  - record: namespace:container_cpu_usage_seconds:rate5m
    expr: sum by (namespace) (rate(container_cpu_usage_seconds_total{container!=""}[5m]))
  - record: namespace:container_memory_working_set_bytes:sum
    expr: sum by (namespace) (container_memory_working_set_bytes{container!=""})
  - record: node_resource:kube_pod_container_resource_requests:ratio
    expr: |
      sum by (node, resource) (kube_pod_container_resource_requests and on (uid) kube_pod_status_phase{phase=~"Pending|Running"} == 1)
      / sum by (node, resource) (kube_node_status_allocatable)
  - record: code:apiserver_request:rate5m
    expr: sum by (code) (rate(apiserver_request_total[5m]))
  - record: instance:caravel_raft_commit_duration_seconds:p99
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(caravel_raft_commit_duration_seconds_bucket[5m])))
