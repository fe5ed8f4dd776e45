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

# Prometheus must be able to reach the pod network for these two jobs. They send no credentials.
- job_name: coredns
  kubernetes_sd_configs:
  - {role: endpoints, namespaces: {names: [kube-system]}}
  relabel_configs:
  - {source_labels: [__meta_kubernetes_service_name, __meta_kubernetes_endpoint_port_name], regex: kube-dns;metrics, action: keep}
  - {target_label: node, source_labels: [__meta_kubernetes_endpoint_node_name]}

# Pods with the annotation prometheus.io/scrape. Autoscalers need their series if the servers have prometheus-url.
- job_name: kubernetes-pods
  tls_config: {insecure_skip_verify: true}
  sample_limit: 10000
  kubernetes_sd_configs:
  - {role: pod}
  relabel_configs:
  - {source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape, __meta_kubernetes_pod_phase], regex: true;Running, action: keep}
  - {source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_port, __meta_kubernetes_pod_container_port_protocol], regex: ;(UDP|SCTP), action: drop}
  - target_label: __address__
    source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: ([0-9.]+);([0-9]+)
    replacement: $1:$2
  - target_label: __address__
    source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
    regex: (.*:.*);([0-9]+)
    replacement: "[$1]:$2"
  - {target_label: __scheme__, source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scheme], regex: "(https?)"}
  - {target_label: __metrics_path__, source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_path], regex: (.+)}
  - {target_label: namespace, source_labels: [__meta_kubernetes_namespace]}
  - {target_label: pod, source_labels: [__meta_kubernetes_pod_name]}
  - {target_label: node, source_labels: [__meta_kubernetes_pod_node_name]}
  # A pod must not fire or silence the cluster's alerts. The rules and panels select all other names by their job.
  metric_relabel_configs:
  - {source_labels: [__name__], regex: "(apiserver|caravel|container|kube|kubelet|prober)_.*|(code|instance|namespace|node_resource):.*", action: drop}
