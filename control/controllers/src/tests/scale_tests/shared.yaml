{apiVersion: v1, kind: Namespace, metadata: {name: a}, spec: {finalizers: [kubernetes]}, status: {phase: Active}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: default}, spec: {finalizers: [kubernetes]}, status: {phase: Active}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: kube-system}, spec: {finalizers: [kubernetes]}, status: {phase: Active}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: all, namespace: a}, spec: {hard: {pods: 9k, requests.memory: 1Ti, services: 9k, count/configmaps: 9k, requests.storage: 9Ti}}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: manual}, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: Immediate}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: other}, spec: {controller: example.com/other}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: policy}, spec: {validations: [{expression: "true"}]}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: things, singular: thing, kind: Thing, listKind: ThingList}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: a}
spec:
  selector: {matchLabels: {app: agent}}
  template: {metadata: {labels: {app: agent}}, spec: {nodeSelector: {kubernetes.io/hostname: app001}, containers: [{name: c, image: v1}]}}
---
# The only node whose address is in the status of Ingresses: it concerns them all.
apiVersion: v1
kind: Node
metadata: {name: edge, annotations: {network.caravel.io/segments: 192.0.2.0/24}}
spec: {}
status: {conditions: [{type: Ready, status: "True"}], addresses: [{type: InternalIP, address: 192.0.2.200}]}
---
apiVersion: v1
kind: Node
metadata: {name: failed}
spec: {taints: [{key: broken, effect: NoExecute}]}
status: {conditions: [{type: Ready, status: "False"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: tolerant, namespace: a}
spec: {nodeName: failed, containers: [{name: c, image: v1}], tolerations: [{operator: Exists, tolerationSeconds: 300}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: stranded, namespace: a}, spec: {nodeName: gone, containers: [{name: c, image: v1}]}}
---
apiVersion: v1
kind: Service
metadata: {name: balanced, namespace: a}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: app001}, ports: [{port: 8080}]}
---
{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: kubernetes}, spec: {cidrs: [10.43.0.0/16]}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local-path}, provisioner: rancher.io/local-path, volumeBindingMode: WaitForFirstConsumer}
---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: csi.test}, spec: {attachRequired: true}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, metadata: {name: rule}, spec: {deviceSelector: {pool: app002}, taint: {key: drain, effect: NoExecute}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: view}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {app: app001}}]}}
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: request}, spec: {request: "", signerName: example.com/signer}}
---
{apiVersion: certificates.k8s.io/v1, kind: PodCertificateRequest, metadata: {name: request, namespace: a}, spec: {signerName: example.com/signer}}
---
{apiVersion: storagemigration.k8s.io/v1, kind: StorageVersionMigration, metadata: {name: things}, spec: {resource: {group: example.com, resource: things}}}
---
# Left by a route that is gone. The Gateway controller's own tests have the CRDs.
apiVersion: v1
kind: ConfigMap
metadata: {name: httproute.a.gone, namespace: kube-system, labels: {gateway.caravel.io/config: route}}
data: {source: a/HTTPRoute/gone}
---
{apiVersion: v1, kind: Node, metadata: {name: fenced}, spec: {}, status: {conditions: [{type: Ready, status: "False"}]}}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: fenced, namespace: kube-node-lease, annotations: {caravel.io/fencing-coverage: '{"pods": ["Pod-fenced"], "seconds": 20, "renewal": 1000000}'}}
spec: {holderIdentity: fenced, renewTime: "1970-01-01T00:00:01.000000Z"}
---
{apiVersion: v1, kind: Pod, metadata: {name: fenced, namespace: a}, spec: {nodeName: fenced, containers: [{name: c, image: v1}]}}
---
{apiVersion: v1, kind: Secret, type: bootstrap.kubernetes.io/token, metadata: {name: bootstrap-token-unused, namespace: kube-system}}
