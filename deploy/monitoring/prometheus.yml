# For a Prometheus in a pod; see docs/operate/monitoring.md. The labels job and metrics_path are those that common dashboards expect.
global:
  scrape_interval: 30s
  evaluation_interval: 30s
rule_files: [recording-rules.yml, alerting-rules.yml]
scrape_configs:
- job_name: apiserver
  <<: &access
    scheme: https
    authorization: {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
  kubernetes_sd_configs:
  - {role: endpoints, namespaces: {names: [default]}}
  relabel_configs:
  - {source_labels: [__meta_kubernetes_service_name], regex: kubernetes, action: keep}

# Every server has the same page: read it once, through the Service.
- job_name: kube-state-metrics
  <<: *access
  metrics_path: /metrics/state
  static_configs:
  - targets: ["kubernetes.default.svc:443"]

- job_name: kubelet
  <<: &nodes
    <<: *access
    kubernetes_sd_configs:
    - {role: node}
    relabel_configs:
    - {target_label: job, replacement: kubelet}
    - {target_label: node, source_labels: [__meta_kubernetes_node_name]}
    - {target_label: metrics_path, source_labels: [__metrics_path__]}
- job_name: kubelet-cadvisor
  <<: *nodes
  metrics_path: /metrics/cadvisor
- job_name: kubelet-probes
  <<: *nodes
  metrics_path: /metrics/probes
- job_name: kubelet-resource
  <<: *nodes
  metrics_path: /metrics/resource
  # Its series of containers repeat those of /metrics/cadvisor, and sums would double.
  metric_relabel_configs:
  - {source_labels: [__name__], regex: container_.*, action: drop}
