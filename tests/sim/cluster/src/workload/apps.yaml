# The objects of one name are one application, and the first is its workload. apps.rs adds labels, selectors and pod defaults.
# node/programs.rs has the commands.
- {kind: Namespace, metadata: {name: shop}}
- {kind: ResourceQuota, metadata: {name: quota}, spec: {hard: {pods: "500"}}}

- kind: Deployment
  metadata: {name: web}
  spec:
    replicas: 4
    strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
    template:
      spec:
        containers:
        - readinessProbe: &probe {exec: {command: [check]}, periodSeconds: 5, failureThreshold: 2}
          livenessProbe: *probe
          lifecycle: {postStart: {exec: {command: [warm]}}, preStop: {exec: {command: [drain]}}}
- {kind: Service, metadata: {name: web}, spec: {type: NodePort, ports: [{port: 80}]}}
- {kind: PodDisruptionBudget, metadata: {name: web}, spec: {minAvailable: 3}}

- kind: Deployment
  metadata: {name: gateway}
  spec:
    replicas: 3
    minReadySeconds: 4
    revisionHistoryLimit: 1
    strategy: {rollingUpdate: {maxSurge: 2, maxUnavailable: 1}}
    template: {spec: {containers: [{ports: [{containerPort: 80, hostPort: 8080}]}]}}
- {kind: Service, metadata: {name: gateway}, spec: {type: NodePort, ports: [{port: 80}]}}

- kind: Deployment
  metadata: {name: elastic}
  spec: {replicas: 2, strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}
- kind: HorizontalPodAutoscaler
  metadata: {name: elastic}
  spec:
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: elastic}
    maxReplicas: 5
    metrics: [{type: Resource, resource: {name: cpu, target: {type: AverageValue, averageValue: 100m}}}]
    behavior: {scaleDown: {stabilizationWindowSeconds: 30}}

- kind: Deployment
  metadata: {name: wiki}
  spec:
    replicas: 1
    strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}
    template:
      spec:
        automountServiceAccountToken: true
        volumes: [{name: data, persistentVolumeClaim: {claimName: wiki}}, {name: settings, configMap: {name: wiki}}]
        containers: [{volumeMounts: [{name: data, mountPath: /data}, {name: settings, mountPath: /etc/wiki}]}]
- {kind: ConfigMap, metadata: {name: wiki}, data: {title: Wiki}}
- kind: PersistentVolumeClaim
  metadata: {name: wiki}
  spec: &claim {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Mi}}}

- kind: Deployment
  metadata: {name: mail}
  spec:
    replicas: 2
    strategy: {type: Recreate}
    template:
      spec:
        volumes: [{name: spool, ephemeral: {volumeClaimTemplate: {spec: *claim}}}, {name: tmp, emptyDir: {medium: Memory}}]
        containers: [{startupProbe: *probe, volumeMounts: [{name: spool, mountPath: /spool}, {name: tmp, mountPath: /tmp}]}]

- kind: StatefulSet
  metadata: {name: db}
  spec:
    replicas: 3
    serviceName: db
    template: {spec: {initContainers: [{name: setup}], containers: [{volumeMounts: [{name: data, mountPath: /data}]}]}}
    volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}]
    persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
- {kind: Service, metadata: {name: db}, spec: {clusterIP: None, ports: [{port: 5432}]}}
- {kind: PodDisruptionBudget, metadata: {name: db}, spec: {minAvailable: 2}}

- kind: StatefulSet
  metadata: {name: cache}
  spec: {replicas: 4, serviceName: cache, podManagementPolicy: Parallel, minReadySeconds: 3}

# Three databases on shared volumes. The last does not opt in to fencing.
- kind: StatefulSet
  metadata: {name: ledger}
  spec:
    replicas: 1
    template:
      metadata: &fenced {annotations: {caravel.io/fencing: lease}}
      spec:
        containers: [{command: [commit], volumeMounts: &data [{name: data, mountPath: /data}]}]
    volumeClaimTemplates:
    - {metadata: {name: data}, spec: {storageClassName: ledger, accessModes: [ReadWriteOnce], resources: &small {requests: {storage: 1Mi}}}}
- kind: StorageClass
  metadata: {name: ledger}
  provisioner: caravel.io/shared-fs
  parameters: &share {type: glusterfs, servers: 192.0.2.100, path: data}

- kind: Deployment
  metadata: {name: orders}
  spec:
    replicas: 1
    strategy: {type: Recreate}
    template:
      metadata: *fenced
      spec:
        volumes: [{name: data, persistentVolumeClaim: {claimName: orders}}]
        # ReadWriteOnce lets the pods of one node share a volume, so a host port keeps them apart.
        containers: [{command: [commit], volumeMounts: *data, ports: [{containerPort: 5432, hostPort: 5432}]}]
- {kind: StorageClass, metadata: {name: orders}, provisioner: caravel.io/shared-fs, parameters: *share}
- {kind: PersistentVolumeClaim, metadata: {name: orders}, spec: {storageClassName: orders, accessModes: [ReadWriteOnce], resources: *small}}

- kind: Deployment
  metadata: {name: archive}
  spec:
    replicas: 1
    strategy: {type: Recreate}
    template:
      spec:
        volumes: [{name: data, persistentVolumeClaim: {claimName: archive}}]
        containers: [{command: [commit], volumeMounts: *data, ports: [{containerPort: 5432, hostPort: 5433}]}]
- {kind: StorageClass, metadata: {name: archive}, provisioner: caravel.io/shared-fs, parameters: *share}
- {kind: PersistentVolumeClaim, metadata: {name: archive}, spec: {storageClassName: archive, accessModes: [ReadWriteOnce], resources: *small}}

- kind: DaemonSet
  metadata: {name: logs}
  spec:
    minReadySeconds: 5
    updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
    template: {spec: {initContainers: [{name: setup}]}}

- kind: DaemonSet
  metadata: {name: exporter}
  spec:
    updateStrategy: {rollingUpdate: {maxUnavailable: 2}}
    template: {spec: {containers: [{ports: [{containerPort: 9100, hostPort: 9100}]}]}}

- kind: Job
  metadata: {name: import}
  spec: {completions: 10, parallelism: 3, backoffLimit: 4}

- kind: Job
  metadata: {name: shards}
  spec:
    completionMode: Indexed
    completions: 6
    parallelism: 3
    backoffLimitPerIndex: 1
    template: {spec: {containers: [{command: [flaky]}]}}

- kind: Job
  metadata: {name: migrate}
  spec:
    completions: 8
    parallelism: 2
    template:
      spec:
        restartPolicy: OnFailure
        initContainers: [{name: sidecar, restartPolicy: Always}, {name: setup}]
        containers: [{livenessProbe: *probe}]

# Only one of its pods can be scheduled at a time.
- kind: Job
  metadata: {name: render}
  spec:
    completions: 6
    parallelism: 3
    backoffLimit: 4
    podReplacementPolicy: Failed
    podFailurePolicy: {rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget}]}]}
    template:
      spec:
        nodeSelector: {kubernetes.io/hostname: node-1}
        containers: [{ports: [{containerPort: 7000, hostPort: 7000}]}]

- kind: CronJob
  metadata: {name: report}
  spec:
    schedule: "* * * * *"
    concurrencyPolicy: Replace
    jobTemplate:
      metadata: {labels: {app: report}}
      spec: {ttlSecondsAfterFinished: 0, activeDeadlineSeconds: 40, template: {spec: {activeDeadlineSeconds: 10}}}

- kind: CronJob
  metadata: {name: backup}
  spec:
    schedule: "* * * * *"
    concurrencyPolicy: Forbid
    successfulJobsHistoryLimit: 1
    jobTemplate: {metadata: {labels: {app: backup}}, spec: {backoffLimit: 1}}
- kind: ValidatingAdmissionPolicy
  metadata: {name: backup}
  spec:
    matchConstraints:
      objectSelector: {matchLabels: {protected: "true"}}
      resourceRules: [{apiGroups: [batch], apiVersions: [v1], operations: [DELETE], resources: [jobs]}]
    validations: [{expression: "false", reason: Forbidden}]
- {kind: ValidatingAdmissionPolicyBinding, metadata: {name: backup}, spec: {policyName: backup, validationActions: [Deny]}}
