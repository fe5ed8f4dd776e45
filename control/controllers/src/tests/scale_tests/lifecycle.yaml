# Objects for the controllers that write only when something has finished, has expired or is deleted.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: relics.example.com, finalizers: [customresourcecleanup.apiextensions.k8s.io]}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: relics, singular: relic, kind: Relic, listKind: RelicList}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.extension.example.com}
spec: {group: extension.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: a, name: app001}}
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: approved}
spec: {request: "", signerName: kubernetes.io/kube-apiserver-client}
status: {conditions: [{type: Approved, status: "True"}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: finished, namespace: a}
spec: {ttlSecondsAfterFinished: 600, template: {}}
status: {conditions: [{type: Complete, status: "True", lastTransitionTime: "2026-01-01T00:00:00Z"}]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: hourly, namespace: a}
spec: {schedule: "0 * * * *", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: v1}]}}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: spared, namespace: a}
spec: {containers: [{name: c, image: v1}]}
status: {phase: Pending, conditions: [{type: DisruptionTarget, status: "True"}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: evicted, namespace: a}, spec: {containers: [{name: c, image: v1}]}, status: {phase: Failed, reason: Evicted}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: tainted, namespace: a, finalizers: [resource.kubernetes.io/delete-protection]}
spec: {}
status:
  allocation: {devices: {results: [{request: r, driver: gpu.test, pool: app001, device: broken}]}}
  reservedFor: [{resource: pods, name: tainted, uid: Pod-tainted}]
---
apiVersion: v1
kind: Pod
metadata: {name: tainted, namespace: a}
spec: {nodeName: app001, containers: [{name: c, image: v1}], resourceClaims: [{name: gpu, resourceClaimName: tainted}]}
status: {phase: Running, conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: Secret
type: bootstrap.kubernetes.io/token
metadata: {name: bootstrap-token-abcdef, namespace: kube-system, annotations: {caravel.io/bootstrap-token-enabled: "true"}}
data:
  token-id: YWJjZGVm
  token-secret: MDEyMzQ1Njc4OWFiY2RlZg==
  expiration: MjAyNi0wMS0wMlQwMDowMDowMFo= # 2026-01-02T00:00:00Z
  usage-bootstrap-authentication: dHJ1ZQ==
  usage-bootstrap-signing: dHJ1ZQ==
  auth-extra-groups: c3lzdGVtOmJvb3RzdHJhcHBlcnM6a3ViZWFkbTpkZWZhdWx0LW5vZGUtdG9rZW4= # kubeadm's
