# Need recording-rules.yml. Each alert has a case in rules-test.yml that shows it firing and not firing.
groups:
- name: caravel-alerts
  rules:
  - alert: TargetDown
    expr: min without (metrics_path) (up) == 0 # A node has four targets.
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.job }} on {{ $labels.instance }} cannot be scraped."}
  - alert: KubeAPIDown
    expr: absent(up{job="apiserver"} == 1)
    for: 5m
    labels: {severity: critical}
    annotations: {summary: "No server can be scraped."}
  - alert: KubeAPIErrorsHigh
    expr: sum(code:apiserver_request:rate5m{code=~"5.."}) / sum(code:apiserver_request:rate5m) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "More than 5% of API requests fail."}
  - alert: CaravelNoLeader
    expr: caravel_raft_has_leader == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "Server {{ $labels.instance }} has no leader and cannot write."}
  - alert: CaravelServerMissing
    expr: count(caravel_raft_voters) < max(caravel_raft_voters)
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Fewer servers answer than the quorum has members."}
  - alert: CaravelFrequentLeaderChanges
    expr: increase(caravel_raft_leader_changes_total[15m]) > 3
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Server {{ $labels.instance }} saw more than 3 leaders in 15 minutes."}
  - alert: CaravelSlowCommits
    expr: instance:caravel_raft_commit_duration_seconds:p99 > 0.5
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "Commits on {{ $labels.instance }} are slow. Check disks and network."}
  - alert: CaravelReplicaLagging
    expr: max by (server) (caravel_raft_replica_lag_entries) > 1000
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "Server {{ $labels.server }} is {{ $value }} log entries behind the leader. Check its disk and network."}
  - alert: CaravelDiskFull
    expr: caravel_store_disk_full == 1
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "The disk of server {{ $labels.instance }} is full."}
  - alert: CaravelDatastoreNearlyFull
    expr: caravel_store_quota_used_bytes / caravel_store_quota_bytes >= 0.6
    for: 1m
    labels: {severity: warning}
    annotations: {summary: "Stored objects take {{ $value | humanizePercentage }} of the datastore quota. Run caravel doctor."}
  # Two default intervals and an hour. Until the first snapshot, the age is that of the cluster.
  - alert: CaravelSnapshotOverdue
    expr: time() - (max(caravel_snapshot_saved_timestamp_seconds) or max(kube_namespace_created{namespace="kube-system"})) > 25 * 3600
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "No server has saved a snapshot for {{ $value | humanizeDuration }}. Run caravel doctor."}
  - alert: CaravelSchedulingErrors
    expr: sum(rate(scheduler_schedule_attempts_total{job="apiserver",result="error"}[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "The scheduler keeps failing with errors. See the events of pending pods."}
  - alert: CaravelComponentUnhealthy
    expr: caravel_component_healthy == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Component {{ $labels.component }} on {{ $labels.instance }} is failing or stalled. `caravel doctor` has the reason."}
  - alert: CoreDNSErrorsHigh
    expr: |
      sum by (node) (rate(coredns_dns_responses_total{job="coredns",rcode="SERVFAIL"}[5m]))
      / sum by (node) (rate(coredns_dns_responses_total{job="coredns"}[5m])) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "More than 5% of DNS queries on node {{ $labels.node }} fail."}
  - alert: CoreDNSUpstreamsDown
    expr: rate(coredns_forward_healthcheck_broken_total{job="coredns"}[5m]) > 0
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "No upstream nameserver responds to node {{ $labels.node }}."}
  - alert: CaravelIngressErrorsHigh
    expr: |
      sum by (namespace, service) (rate(caravel_ingress_requests_total{code="5xx"}[5m]))
      / sum by (namespace, service) (rate(caravel_ingress_requests_total[5m])) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "More than 5% of the Ingress and Gateway requests to Service {{ $labels.namespace }}/{{ $labels.service }} fail."}
  - alert: CaravelSiteCertificateExpiring
    expr: |
      max without (instance) (caravel_site_certificate_overdue_timestamp_seconds) < time()
      and max without (instance) (caravel_site_certificate_expiration_timestamp_seconds) >= time()
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "The certificate in Secret {{ $labels.namespace }}/{{ $labels.secret }} expires soon, and has not been renewed."}
  - alert: CaravelSiteCertificateExpired
    expr: max without (instance) (caravel_site_certificate_expiration_timestamp_seconds) < time()
    labels: {severity: critical}
    annotations: {summary: "The certificate in Secret {{ $labels.namespace }}/{{ $labels.secret }} has expired."}
  - alert: CaravelAcmeOrderFailing
    expr: max without (instance) (caravel_acme_order_failing) == 1
    for: 30m
    labels: {severity: warning}
    annotations: {summary: "Secret {{ $labels.namespace }}/{{ $labels.secret }} gets no new certificate. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupFailed
    expr: max without (instance) (caravel_volume_backup_fault{reason="BackupFailed"}) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "The last backup of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} failed. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupDamaged
    expr: max without (instance) (caravel_volume_backup_fault{reason="BackupDamaged"}) == 1
    labels: {severity: critical}
    annotations: {summary: "The backups of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} are damaged or lost. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupStuck
    expr: max without (instance) (caravel_volume_backup_fault{reason="BackupStuck"}) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "The backup of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} makes no progress. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupOverdue
    expr: max without (instance) (caravel_volume_backup_fault{reason="BackupOverdue"}) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has had no backup for two intervals. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupUnverified
    expr: max without (instance) (caravel_volume_backup_fault{reason=~"BackupUnverified|BackupRepositoryChanged"}) == 1
    for: 30m
    labels: {severity: warning}
    annotations: {summary: "Claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no checked backup where its class points. `caravel doctor` has the reason."}
  - alert: CaravelVolumeBackupWarning
    expr: max without (instance) (caravel_volume_backup_fault{reason="BackupWarning"}) == 1
    labels: {severity: info}
    annotations: {summary: "The last backup of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} had a warning, such as lost earlier backups. `caravel doctor` shows it."}
  - alert: CaravelVolumeBackupSettingFault
    expr: max without (instance) (caravel_volume_backup_setting_fault) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "A backup setting of StorageClass {{ $labels.storageclass }} is invalid or has no effect. `caravel doctor` names it."}
  - alert: KubeNodeNotReady
    expr: kube_node_status_condition{condition="Ready",status="true"} == 0
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Node {{ $labels.node }} is not ready."}
  - alert: KubeNodePressure
    expr: kube_node_status_condition{condition=~"(Disk|Memory|PID)Pressure",status="true"} == 1
    for: 2m
    labels: {severity: warning}
    annotations: {summary: "Node {{ $labels.node }} has {{ $labels.condition }}, and may evict pods."}
  - alert: CaravelImagePeersFailing
    expr: sum by (node, reason) (rate(caravel_image_peer_failures_total[5m])) > 0
    for: 15m
    labels: {severity: info}
    annotations: {summary: "Node {{ $labels.node }} keeps failing to pull images from other nodes: {{ $labels.reason }}."}
  - alert: KubePersistentVolumeFillingUp
    expr: min by (namespace, persistentvolumeclaim) (kubelet_volume_stats_available_bytes / kubelet_volume_stats_capacity_bytes) < 0.1
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "The volume of claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has {{ $value | humanizePercentage }} of its space left."}
  - alert: KubePersistentVolumeErrors
    expr: kube_persistentvolume_status_phase{phase="Failed"} == 1
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Volume {{ $labels.persistentvolume }} could not be reclaimed."}
  - alert: KubePodCrashLooping
    expr: max_over_time(kube_pod_container_status_waiting_reason{reason="CrashLoopBackOff"}[5m]) == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Pod {{ $labels.namespace }}/{{ $labels.pod }} keeps crashing."}
  - alert: KubePodNotReady
    expr: kube_pod_status_phase{phase=~"Pending|Unknown"} == 1
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Pod {{ $labels.namespace }}/{{ $labels.pod }} is {{ $labels.phase }}."}
  - alert: KubeDeploymentReplicasMismatch
    expr: kube_deployment_status_replicas_available < kube_deployment_spec_replicas
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Deployment {{ $labels.namespace }}/{{ $labels.deployment }} has too few ready pods."}
  - alert: KubeStatefulSetReplicasMismatch
    expr: kube_statefulset_status_replicas_ready < kube_statefulset_replicas
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "StatefulSet {{ $labels.namespace }}/{{ $labels.statefulset }} has too few ready pods."}
  - alert: KubeDaemonSetRolloutStuck
    expr: kube_daemonset_status_number_available < kube_daemonset_status_desired_number_scheduled
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "DaemonSet {{ $labels.namespace }}/{{ $labels.daemonset }} has too few ready pods."}
  - alert: KubeJobFailed
    expr: kube_job_failed{condition="true"} == 1
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Job {{ $labels.namespace }}/{{ $labels.job_name }} failed."}
  - alert: KubeHpaMaxedOut
    expr: |
      kube_horizontalpodautoscaler_status_current_replicas
      >= (kube_horizontalpodautoscaler_spec_max_replicas > kube_horizontalpodautoscaler_spec_min_replicas)
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Autoscaler {{ $labels.namespace }}/{{ $labels.horizontalpodautoscaler }} is at its maximum."}
  # ScalingActive is also false for a workload that was scaled to zero by hand.
  - alert: KubeHpaMetricsMissing
    expr: |
      kube_horizontalpodautoscaler_status_condition{condition="ScalingActive",status="false"} == 1
      and on (namespace, horizontalpodautoscaler) kube_horizontalpodautoscaler_status_current_replicas > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Autoscaler {{ $labels.namespace }}/{{ $labels.horizontalpodautoscaler }} cannot read its metrics, and does not scale."}
  - alert: CPUThrottlingHigh
    expr: rate(container_cpu_cfs_throttled_periods_total{container!=""}[5m]) / rate(container_cpu_cfs_periods_total[5m]) > 0.25
    for: 15m
    labels: {severity: info}
    annotations: {summary: "Pod {{ $labels.namespace }}/{{ $labels.pod }} is slowed by its CPU limit."}
