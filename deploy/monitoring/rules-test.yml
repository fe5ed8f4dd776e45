# promtool test rules rules-test.yml
rule_files: [recording-rules.yml, alerting-rules.yml]
group_eval_order: [caravel-recording, caravel-alerts]
tests:
- interval: 1m
  input_series:
  - {series: 'container_cpu_usage_seconds_total{namespace="a",container="c"}', values: 0+30x10}
  promql_expr_test:
  - expr: namespace:container_cpu_usage_seconds:rate5m
    eval_time: 10m
    exp_samples: [{labels: 'namespace:container_cpu_usage_seconds:rate5m{namespace="a"}', value: 0.5}]
- interval: 1m
  input_series:
  - {series: 'container_memory_working_set_bytes{namespace="a",container="c"}', values: 4+0x10}
  - {series: 'container_memory_working_set_bytes{namespace="a",container="d"}', values: 4+0x10}
  promql_expr_test:
  - expr: namespace:container_memory_working_set_bytes:sum
    eval_time: 10m
    exp_samples: [{labels: 'namespace:container_memory_working_set_bytes:sum{namespace="a"}', value: 8}]
- interval: 1m
  input_series:
  - {series: 'kube_pod_container_resource_requests{uid="runs",node="a",resource="cpu"}', values: 1+0x10}
  - {series: 'kube_pod_container_resource_requests{uid="ended",node="a",resource="cpu"}', values: 1+0x10}
  - {series: 'kube_pod_status_phase{uid="runs",phase="Running"}', values: 1+0x10}
  - {series: 'kube_node_status_allocatable{node="a",resource="cpu"}', values: 4+0x10}
  promql_expr_test:
  - expr: node_resource:kube_pod_container_resource_requests:ratio
    eval_time: 10m
    exp_samples: [{labels: 'node_resource:kube_pod_container_resource_requests:ratio{node="a",resource="cpu"}', value: 0.25}]
- interval: 1m
  input_series:
  - {series: 'apiserver_request_total{code="200"}', values: 0+60x10}
  promql_expr_test:
  - expr: code:apiserver_request:rate5m
    eval_time: 10m
    exp_samples: [{labels: 'code:apiserver_request:rate5m{code="200"}', value: 1}]
- interval: 1m
  input_series:
  - {series: 'caravel_raft_commit_duration_seconds_bucket{le="1"}', values: 0+60x10}
  - {series: 'caravel_raft_commit_duration_seconds_bucket{le="+Inf"}', values: 0+60x10}
  promql_expr_test:
  - expr: instance:caravel_raft_commit_duration_seconds:p99
    eval_time: 10m
    exp_samples: [{labels: 'instance:caravel_raft_commit_duration_seconds:p99', value: 0.99}]

# Each fault begins at minute 20.
- interval: 1m
  input_series:
  - {series: 'up{metrics_path="/metrics"}', values: 1+0x19 0+0x40}
  - {series: 'up{metrics_path="/metrics/cadvisor"}', values: 1+0x19 0+0x40}
  - {series: 'up{metrics_path="/metrics/probes"}', values: 1+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="TargetDown"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="TargetDown",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'up{job="apiserver"}', values: 1+0x19 0+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeAPIDown"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeAPIDown",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'apiserver_request_total{code="500"}', values: 0+0x19 60+60x40}
  - {series: 'apiserver_request_total{code="200"}', values: 0+60x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeAPIErrorsHigh"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeAPIErrorsHigh",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_raft_has_leader', values: 1+0x19 0+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelNoLeader"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelNoLeader",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_raft_voters{instance="a"}', values: 2+0x60}
  - {series: 'caravel_raft_voters{instance="b"}', values: 2+0x19 stale}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelServerMissing"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelServerMissing",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_raft_leader_changes_total', values: 0+0x19 60+60x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelFrequentLeaderChanges"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelFrequentLeaderChanges",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_raft_commit_duration_seconds_bucket{le="1"}', values: 0+0x19 60+60x40}
  - {series: 'caravel_raft_commit_duration_seconds_bucket{le="+Inf"}', values: 0+0x19 60+60x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelSlowCommits"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSlowCommits",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_store_quota_bytes', values: 100+0x60}
  - {series: 'caravel_store_quota_used_bytes', values: 59+0x19 61+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelDatastoreNearlyFull"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelDatastoreNearlyFull",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_store_disk_full', values: 0+0x19 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelDiskFull"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelDiskFull",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_node_status_condition{condition="Ready",status="true"}', values: 1+0x19 0+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeNodeNotReady"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeNodeNotReady",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_pod_container_status_waiting_reason{reason="CrashLoopBackOff"}', values: _x20 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubePodCrashLooping"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubePodCrashLooping",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_pod_status_phase{phase="Pending"}', values: 0+0x19 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubePodNotReady"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubePodNotReady",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_deployment_status_replicas_available', values: 1+0x19 0+0x40}
  - {series: 'kube_deployment_spec_replicas', values: 1+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeDeploymentReplicasMismatch"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeDeploymentReplicasMismatch",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_statefulset_status_replicas_ready', values: 1+0x19 0+0x40}
  - {series: 'kube_statefulset_replicas', values: 1+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeStatefulSetReplicasMismatch"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeStatefulSetReplicasMismatch",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_daemonset_status_number_available', values: 1+0x19 0+0x40}
  - {series: 'kube_daemonset_status_desired_number_scheduled', values: 1+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeDaemonSetRolloutStuck"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeDaemonSetRolloutStuck",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_job_failed{condition="true"}', values: 0+0x19 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeJobFailed"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeJobFailed",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'kube_horizontalpodautoscaler_status_current_replicas', values: 1+0x19 2+0x40}
  - {series: 'kube_horizontalpodautoscaler_spec_max_replicas', values: 2+0x60}
  - {series: 'kube_horizontalpodautoscaler_spec_min_replicas', values: 1+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="KubeHpaMaxedOut"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeHpaMaxedOut",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'container_cpu_cfs_throttled_periods_total{container="app"}', values: 0+0x19 60+60x40}
  - {series: 'container_cpu_cfs_periods_total{container="app"}', values: 0+60x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CPUThrottlingHigh"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CPUThrottlingHigh",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_site_certificate_overdue_timestamp_seconds{instance="a",secret="tls"}', values: 1200+0x60}
  - {series: 'caravel_site_certificate_expiration_timestamp_seconds{instance="a",secret="tls"}', values: 3000+0x60}
  - {series: 'caravel_site_certificate_expiration_timestamp_seconds{instance="b",secret="tls"}', values: 3000+0x60}
  - {series: 'caravel_acme_order_failing{instance="a",secret="tls"}', values: _x20 1+0x40}
  - {series: 'caravel_acme_order_failing{instance="b",secret="tls"}', values: _x20 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelSiteCertificateExpiring"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSiteCertificateExpiring",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelSiteCertificateExpired"}', eval_time: 40m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSiteCertificateExpired",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelSiteCertificateExpiring"}', eval_time: 55m, exp_samples: []}
  - {expr: 'ALERTS{alertname="CaravelAcmeOrderFailing"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelAcmeOrderFailing",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupFailed"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupDamaged"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupStuck"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupOverdue"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupUnverified"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="b",reason="BackupFailed"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_fault{instance="a",reason="BackupWarning"}', values: _x20 1+0x40}
  - {series: 'caravel_volume_backup_setting_fault{instance="a",storageclass="shared"}', values: _x20 1+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupFailed"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupFailed",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupDamaged"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupDamaged",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupStuck"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupStuck",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupOverdue"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupOverdue",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupUnverified"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupUnverified",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupWarning"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupWarning",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelVolumeBackupSettingFault"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelVolumeBackupSettingFault",alertstate="firing"})', eval_time: 55m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_component_healthy{component="pods"}', values: 1+0x19 0+0x40}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelComponentUnhealthy"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelComponentUnhealthy",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
- interval: 1m
  input_series:
  - {series: 'caravel_raft_replica_lag_entries{server="2"}', values: 900+0x19 1100+0x40}
  - {series: 'caravel_snapshot_saved_timestamp_seconds{server="1"}', values: -88800+0x60}
  - {series: 'caravel_snapshot_saved_timestamp_seconds{server="2"}', values: -999999+0x60}
  - {series: 'kube_namespace_created{namespace="kube-system"}', values: -999999+0x60}
  - {series: 'scheduler_schedule_attempts_total{job="apiserver",result="error"}', values: 0+0x19 60+60x40}
  - {series: 'scheduler_schedule_attempts_total{job="apiserver",result="unschedulable"}', values: 0+60x60}
  - {series: 'scheduler_schedule_attempts_total{job="kubernetes-pods",result="error"}', values: 0+60x60}
  - {series: 'coredns_dns_responses_total{job="coredns",node="a",rcode="SERVFAIL"}', values: 0+2x19 98+60x40}
  - {series: 'coredns_dns_responses_total{job="coredns",node="a",rcode="NXDOMAIN"}', values: 0+60x60}
  - {series: 'coredns_forward_healthcheck_broken_total{job="coredns"}', values: 0+0x19 60+60x40}
  - {series: 'caravel_ingress_requests_total{node="a",service="web",code="5xx"}', values: 0+2x19 98+60x40}
  - {series: 'caravel_ingress_requests_total{node="b",service="web",code="4xx"}', values: 0+60x60}
  - {series: 'kube_node_status_condition{condition="DiskPressure",status="true"}', values: 0+0x19 1+0x40}
  - {series: 'kube_node_status_condition{condition="MemoryPressure",status="false"}', values: 1+0x60}
  - {series: 'caravel_image_peer_failures_total{reason="unreachable"}', values: 0+0x19 60+60x40}
  - {series: 'kubelet_volume_stats_capacity_bytes{node="a",persistentvolumeclaim="shared"}', values: 100+0x60}
  - {series: 'kubelet_volume_stats_available_bytes{node="a",persistentvolumeclaim="shared"}', values: 11+0x19 9+0x40}
  - {series: 'kubelet_volume_stats_capacity_bytes{node="b",persistentvolumeclaim="shared"}', values: 100+0x60}
  - {series: 'kubelet_volume_stats_available_bytes{node="b",persistentvolumeclaim="shared"}', values: 11+0x19 9+0x40}
  - {series: 'kube_persistentvolume_status_phase{phase="Failed"}', values: 0+0x19 1+0x40}
  - {series: 'kube_horizontalpodautoscaler_status_condition{horizontalpodautoscaler="web",condition="ScalingActive",status="false"}', values: 0+0x19 1+0x40}
  - {series: 'kube_horizontalpodautoscaler_status_current_replicas{horizontalpodautoscaler="web"}', values: 1+0x60}
  - {series: 'kube_horizontalpodautoscaler_status_condition{horizontalpodautoscaler="stopped",condition="ScalingActive",status="false"}', values: 1+0x60}
  - {series: 'kube_horizontalpodautoscaler_status_current_replicas{horizontalpodautoscaler="stopped"}', values: 0+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelReplicaLagging"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelReplicaLagging",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelSnapshotOverdue"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSnapshotOverdue",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelSchedulingErrors"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSchedulingErrors",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CoreDNSErrorsHigh"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CoreDNSErrorsHigh",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CoreDNSUpstreamsDown"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CoreDNSUpstreamsDown",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelIngressErrorsHigh"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelIngressErrorsHigh",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="KubeNodePressure"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeNodePressure",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="CaravelImagePeersFailing"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelImagePeersFailing",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="KubePersistentVolumeFillingUp"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubePersistentVolumeFillingUp",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="KubePersistentVolumeErrors"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubePersistentVolumeErrors",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - {expr: 'ALERTS{alertname="KubeHpaMetricsMissing"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="KubeHpaMetricsMissing",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
# A cluster that has never saved a snapshot.
- interval: 1m
  input_series:
  - {series: 'kube_namespace_created{namespace="kube-system"}', values: -88800+0x60}
  promql_expr_test:
  - {expr: 'ALERTS{alertname="CaravelSnapshotOverdue"}', eval_time: 19m, exp_samples: []}
  - {expr: 'count(ALERTS{alertname="CaravelSnapshotOverdue",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
