"""Valid objects of every kind. A sequence starts from one of them, so that most of its writes are accepted."""

from ..cluster import Json
from . import custom, pod_samples
from .pod_samples import CLAIM, LABELS, SELECTOR

ADMISSION, RBAC, NETWORKING = "admissionregistration.k8s.io/v1", "rbac.authorization.k8s.io/v1", "networking.k8s.io/v1"
STORAGE, RESOURCE, FLOW = "storage.k8s.io/v1", "resource.k8s.io/v1", "flowcontrol.apiserver.k8s.io/v1"
# A certificate request for CN=twin. Its key was discarded.
REQUEST = (
    "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHT01FSUNBUUF3RHpFTk1Bc0dBMVVFQXd3RWRIZHBiakFxTUFVR0F5dGxjQU1oQUl2V2VBZFAwR2Rs"
    "TnNEMQpocGFoRXZ1T05OeHV0ZXhId1craE1zcjU0K3d0b0FBd0JRWURLMlZ3QTBFQWNDMW9SOGFMR2ltL0FIeTZOMWF0ClA3eXk1alRtVTA2amRnNUFYWGNPQXZybjZm"
    "MjhEeTk2RDBGYWhKUTBpNkJYTk5mM2NISGFWYk1sTDNleURuMlIKQkE9PQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K"
)
PORTS = [{"name": "a", "port": 80}, {"name": "b", "port": 81}]
UNMATCHED = [{"operations": ["CREATE", "UPDATE"], "apiGroups": ["unserved.twin.test"], "apiVersions": ["v1"], "resources": ["a", "b"]}]
WEBHOOK = {"sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": UNMATCHED, "clientConfig": {"service": {"namespace": "a", "name": "b"}}}
WEBHOOKS = [{"webhooks": [{"name": f"{name}.twin.test"} | WEBHOOK for name in "ab"]}]
RULES = [{"apiGroups": [""], "resources": ["pods", "services"], "verbs": ["get", "list"]}, {"apiGroups": ["a"], "resources": ["a"], "verbs": ["get"]}]
BINDING = {"roleRef": {"kind": "ClusterRole", "name": "a"}, "subjects": [{"kind": "User", "name": "a"}, {"kind": "Group", "name": "b"}]}
TARGET = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}, "maxReplicas": 3}
METRIC = {"type": "Pods", "pods": {"metric": {"name": "a"}, "target": {"type": "AverageValue", "averageValue": "1G"}}}
DEVICES = {"devices": {"requests": [{"name": name, "exactly": {"deviceClassName": "a"}} for name in "ab"]}}
BACKEND = {"service": {"name": "a", "port": {"number": 80}}}
VOLUME: Json = {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": "1Gi"}}
AFFINITY = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "In", "values": ["a", "b"]}]}]}}
CRD_VERSION = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": custom.struct(spec=custom.struct(a=custom.STRING))}}

SPECS: dict[tuple[str, str], list[Json]] = pod_samples.SPECS | {
    ("v1", "Service"): [
        {"ports": PORTS, "selector": LABELS}, {"ports": PORTS, "type": "NodePort"}, {"ports": PORTS[:1], "clusterIP": "None"},
        {"ports": PORTS[:1], "type": "LoadBalancer", "externalTrafficPolicy": "Local"}, {"type": "ExternalName", "externalName": "a.twin.test"},
    ],
    ("v1", "Namespace"): [{}],
    ("v1", "Node"): [{}, {"podCIDR": "10.1.0.0/24", "taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoExecute"}]}],
    ("v1", "LimitRange"): [{"limits": [{"type": "Container", "max": {"cpu": "2"}}, {"type": "Pod", "min": {"memory": "1Gi"}}]}],
    ("v1", "ResourceQuota"): [{"hard": {"pods": "2", "memory": "1Gi"}, "scopes": ["NotBestEffort", "Terminating"]}],
    ("v1", "PersistentVolume"): [VOLUME | {"csi": {"driver": "a", "volumeHandle": "a"}}, VOLUME | {"local": {"path": "/a"}, "nodeAffinity": AFFINITY}],
    ("v1", "PersistentVolumeClaim"): [CLAIM, CLAIM | {"storageClassName": "a", "dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}}],
    ("autoscaling/v2", "HorizontalPodAutoscaler"): [TARGET, TARGET | {"metrics": [METRIC], "behavior": {"scaleDown": {"selectPolicy": "Min"}}}],
    ("autoscaling/v1", "HorizontalPodAutoscaler"): [TARGET | {"targetCPUUtilizationPercentage": 50}],
    ("policy/v1", "PodDisruptionBudget"): [{"minAvailable": "50%", "selector": SELECTOR}],
    ("coordination.k8s.io/v1", "Lease"): [{}, {"holderIdentity": "a", "renewTime": "2020-01-01T00:00:00.123456Z"}],
    ("certificates.k8s.io/v1", "CertificateSigningRequest"): [{"request": REQUEST, "signerName": "twin.test/a", "usages": ["client auth", "signing"]}],
    (NETWORKING, "Ingress"): [
        {"ingressClassName": "caravel", "defaultBackend": BACKEND},
        {"rules": [{"http": {"paths": [{"path": "/a", "pathType": "Prefix", "backend": BACKEND}]}}]},
    ],
    (NETWORKING, "IngressClass"): [{"controller": "twin.test/a"}],
    (NETWORKING, "NetworkPolicy"): [{"podSelector": {}, "egress": [{}, {"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": 80}]}]}],
    (NETWORKING, "ServiceCIDR"): [{"cidrs": ["10.1.0.0/24"]}],
    (STORAGE, "CSIDriver"): [{}],
    (STORAGE, "CSINode"): [{"drivers": [{"name": name, "nodeID": "a", "topologyKeys": ["a", "b"]} for name in "ab"]}],
    (STORAGE, "VolumeAttachment"): [{"attacher": "a", "nodeName": "a", "source": {"persistentVolumeName": "a"}}],
    (RESOURCE, "DeviceClass"): [{"config": [{"opaque": {"driver": "a", "parameters": {"a": 1}}}]}],
    (RESOURCE, "ResourceClaim"): [DEVICES],
    (RESOURCE, "ResourceClaimTemplate"): [{"spec": DEVICES}],
    (RESOURCE, "ResourceSlice"): [{
        "driver": "a", "allNodes": True, "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": name, "capacity": {"memory": {"value": "1Gi"}}} for name in "ab"],
    }],
    (FLOW, "FlowSchema"): [{"priorityLevelConfiguration": {"name": "a"}}],
    (FLOW, "PriorityLevelConfiguration"): [{"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}],
    (ADMISSION, "ValidatingAdmissionPolicy"): [{"matchConstraints": {"resourceRules": UNMATCHED}, "validations": [{"expression": "true"}]}],
    (ADMISSION, "ValidatingAdmissionPolicyBinding"): [{"policyName": "a", "validationActions": ["Deny", "Audit"]}],
}
SAMPLES: dict[tuple[str, str], list[Json]] = {kind: [{"spec": spec} for spec in specs] for kind, specs in SPECS.items()} | {
    ("v1", "ConfigMap"): [{"data": {"a": "a"}}, {"data": {"a": ""}, "binaryData": {"b": "YQ=="}}],
    ("v1", "Secret"): [{"data": {"a": "YQ=="}}, {"stringData": {"a": "a"}}],
    ("v1", "ServiceAccount"): [{}, {"secrets": [{"name": "a"}, {"name": "b"}]}],
    ("v1", "Endpoints"): [{"subsets": [{"addresses": [{"ip": "10.1.0.1"}, {"ip": "10.1.0.2"}], "ports": PORTS}]}],
    ("v1", "PodTemplate"): [{"template": template} for template in pod_samples.templates()],
    ("v1", "Event"): [{"involvedObject": {"namespace": "event"}, "reason": "A", "count": 1, "lastTimestamp": "2020-01-01T00:00:00Z"}],
    ("events.k8s.io/v1", "Event"): [{
        "eventTime": "2020-01-01T00:00:00.123456Z", "reportingController": "a", "reportingInstance": "a", "action": "A", "reason": "A",
        "type": "Normal", "regarding": {"namespace": "event-events"},
    }],
    ("apps/v1", "ControllerRevision"): [{"revision": 1, "data": {"a": 1}}],
    ("discovery.k8s.io/v1", "EndpointSlice"): [{"addressType": "IPv4", "endpoints": [{"addresses": ["10.1.0.1", "10.1.0.2"]}], "ports": PORTS}],
    ("node.k8s.io/v1", "RuntimeClass"): [{"handler": "a", "overhead": {"podFixed": {"memory": "1Gi"}}}],
    ("scheduling.k8s.io/v1", "PriorityClass"): [{"value": 1}],
    (NETWORKING, "IPAddress"): [{"metadata": {"name": "10.1.0.1"}, "spec": {"parentRef": {"group": "a", "resource": "a", "name": "a"}}}],
    (STORAGE, "StorageClass"): [{"provisioner": "twin.test/a", "parameters": {"a": "a"}, "mountOptions": ["a", "b"]}],
    (STORAGE, "CSIStorageCapacity"): [{"storageClassName": "a", "capacity": "1Gi", "nodeTopology": SELECTOR}],
    (STORAGE, "VolumeAttributesClass"): [{"driverName": "a", "parameters": {"a": "a"}}],
    (RBAC, "Role"): [{"rules": RULES}],
    (RBAC, "ClusterRole"): [{"rules": RULES}, {"aggregationRule": {"clusterRoleSelectors": [SELECTOR]}}],
    (RBAC, "RoleBinding"): [BINDING],
    (RBAC, "ClusterRoleBinding"): [BINDING],
    (ADMISSION, "MutatingWebhookConfiguration"): WEBHOOKS,
    (ADMISSION, "ValidatingWebhookConfiguration"): WEBHOOKS,
    ("apiregistration.k8s.io/v1", "APIService"): [
        {"metadata": {"name": "v1.api.twin.test"}, "spec": {"group": "api.twin.test", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}},
    ],
    ("apiextensions.k8s.io/v1", "CustomResourceDefinition"): [{
        "metadata": {"name": "xs.crd.twin.test"},
        "spec": {"group": "crd.twin.test", "scope": "Namespaced", "names": {"plural": "xs", "kind": "X"}, "versions": [CRD_VERSION]},
    }],
}
SAMPLES |= {(f"{custom.GROUP}/v1", crd["spec"]["names"]["kind"]): [custom.SAMPLE] for crd in custom.DEFINITIONS}
