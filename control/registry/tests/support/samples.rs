//! A valid object of every stored kind, for the tests of the registry and of the API server. Each
//! sample consists of its `apiVersion`, its kind and its JSON.

use serde_json::{Value, json};

#[expect(clippy::too_many_lines, reason = "a table of objects")]
fn samples() -> Vec<(&'static str, &'static str, Value)> {
    let pod = json!({
        "serviceAccount": "default", "hostNetwork": false, "nodeSelector": {}, "tolerations": [],
        "initContainers": [{"name": "i", "image": "busybox", "command": ["true"], "args": [], "resources": {"limits": {"cpu": 1, "memory": "0.5Gi"}}}],
        "containers": [{
            "name": "a", "image": "nginx", "tty": false, "ports": [{"containerPort": 80, "hostPort": 0}], "securityContext": {},
            "env": [{"name": "E", "value": ""}, {"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}, {"name": "C", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}],
            "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "initialDelaySeconds": 0},
            "lifecycle": {"preStop": {"exec": {"command": ["sleep", "1"]}}},
            "volumeMounts": [{"name": "c", "mountPath": "/c", "readOnly": false}]
        }],
        "volumes": [
            {"name": "c", "configMap": {"name": "c"}}, {"name": "e"}, {"name": "h", "hostPath": {"path": "/x"}}, {"name": "m", "emptyDir": {"medium": "", "sizeLimit": "1024Ki"}},
            {"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}, {"downwardAPI": {"items": [{"path": "l", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}}
        ]
    });
    let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": pod.clone()});
    let mut job_template = template.clone();
    job_template["spec"]["restartPolicy"] = json!("Never");
    let meta = json!({"name": "x", "namespace": "n", "labels": {}, "annotations": {"a": ""}, "finalizers": []});
    // `meta` is the metadata of namespaced objects, and `cluster` that of cluster-scoped ones.
    let cluster = json!({"name": "x"});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "default": {}, "properties": {
        "size": {"anyOf": [{"type": "integer"}, {"type": "string"}], "x-kubernetes-int-or-string": true},
        "list": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}, "nullable": {"type": "string", "nullable": true, "default": null}}}}});
    vec![
        (
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            json!({"metadata": {"name": "xs.e.com"}, "spec": {"group": "e.com", "scope": "Namespaced", "preserveUnknownFields": false, "names": {"plural": "xs", "kind": "X", "shortNames": []},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}}, "additionalPrinterColumns": []}]}}),
        ),
        (
            "v1",
            "ConfigMap",
            json!({"metadata": meta, "data": {"a": "", "b": "[]"}, "binaryData": {}}),
        ),
        (
            "v1",
            "Secret",
            json!({"metadata": meta, "stringData": {"a": "b"}, "data": {"c": "ZA=="}}),
        ),
        (
            "v1",
            "LimitRange",
            json!({"metadata": meta, "spec": {"limits": [{"type": "Container", "max": {"cpu": "2000m"}}]}}),
        ),
        (
            "v1",
            "ResourceQuota",
            json!({"metadata": meta, "spec": {"hard": {"pods": 1, "cpu": "0.5"}, "scopes": ["NotBestEffort"]}}),
        ),
        (
            "policy/v1",
            "PodDisruptionBudget",
            json!({"metadata": meta, "spec": {"minAvailable": "50%", "selector": {}}}),
        ),
        (
            "networking.k8s.io/v1",
            "Ingress",
            json!({"metadata": meta, "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}}),
        ),
        (
            "networking.k8s.io/v1",
            "IngressClass",
            json!({"metadata": cluster, "spec": {"controller": "example.com/proxy"}}),
        ),
        (
            "networking.k8s.io/v1",
            "NetworkPolicy",
            json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"podSelector": {}, "egress": [{},
                {"to": [{"namespaceSelector": {}}, {"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": "http"}]}]}}),
        ),
        (
            "node.k8s.io/v1",
            "RuntimeClass",
            json!({"metadata": cluster, "handler": "runc", "overhead": {"podFixed": {"cpu": "0.25"}}}),
        ),
        (
            "scheduling.k8s.io/v1",
            "PriorityClass",
            json!({"metadata": cluster, "value": 5, "globalDefault": false}),
        ),
        (
            "settings.k8s.io/v1alpha1",
            "PodPreset",
            json!({"metadata": meta, "spec": {"volumes": [{"name": "c", "configMap": {"name": "c"}}]}}),
        ),
        (
            "apiregistration.k8s.io/v1",
            "APIService",
            json!({"metadata": {"name": "v1.e.com"}, "spec": {"group": "e.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}}),
        ),
        ("v1", "Namespace", json!({"metadata": cluster})),
        (
            "v1",
            "Node",
            json!({"metadata": cluster, "spec": {"podCIDR": "10.0.0.0/24", "taints": [{"key": "a", "value": "", "effect": "NoSchedule"}]}, "status": {"capacity": {"cpu": "2000m", "memory": "1024Ki"}}}),
        ),
        ("v1", "Pod", json!({"metadata": meta, "spec": pod})),
        (
            "v1",
            "Service",
            json!({"metadata": meta, "spec": {"type": "NodePort", "clusterIP": "10.0.0.1", "ports": [{"port": 80, "nodePort": 30000}], "selector": {"app": "a"}}}),
        ),
        (
            "v1",
            "Endpoints",
            json!({"metadata": meta, "subsets": [{"addresses": [{"ip": "10.0.0.1"}], "notReadyAddresses": [], "ports": [{"port": 80}]}]}),
        ),
        (
            "v1",
            "ServiceAccount",
            json!({"metadata": meta, "secrets": []}),
        ),
        (
            "v1",
            "Event",
            json!({"metadata": meta, "involvedObject": {"namespace": "n"}, "reason": "R", "count": 1, "lastTimestamp": "2020-01-01T00:00:00Z"}),
        ),
        (
            "events.k8s.io/v1",
            "Event",
            json!({
                "metadata": meta, "eventTime": "2020-01-01T00:00:00.123456Z", "reportingController": "c", "reportingInstance": "i", "action": "A", "reason": "R",
                "type": "Normal", "regarding": {"namespace": "n"}, "note": "hello"
            }),
        ),
        (
            "v1",
            "PodTemplate",
            json!({"metadata": meta, "template": template}),
        ),
        (
            "v1",
            "ReplicationController",
            json!({"metadata": meta, "spec": {"template": template}}),
        ),
        (
            "apps/v1",
            "ControllerRevision",
            json!({"metadata": meta, "revision": 1, "data": {"spec": {"template": {"$patch": "replace", "a": "", "b": []}}}}),
        ),
        (
            "apps/v1",
            "DaemonSet",
            json!({"metadata": meta, "spec": {"minReadySeconds": 0, "selector": {"matchLabels": {"app": "a"}}, "template": template}}),
        ),
        (
            "apps/v1",
            "Deployment",
            json!({"metadata": meta, "spec": {"paused": false, "selector": {"matchLabels": {"app": "a"}, "matchExpressions": []}, "strategy": {}, "template": template}}),
        ),
        (
            "apps/v1",
            "ReplicaSet",
            json!({"metadata": meta, "spec": {"minReadySeconds": 0, "selector": {"matchLabels": {"app": "a"}}, "template": template}}),
        ),
        (
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            json!({"metadata": meta, "spec": {
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}, "maxReplicas": 3, "behavior": {"scaleDown": {"tolerance": 0.05}},
                "metrics": [{"type": "Pods", "pods": {"metric": {"name": "m", "selector": {"matchLabels": {}}}, "target": {"type": "AverageValue", "averageValue": "1000"}}}]}}),
        ),
        (
            "batch/v1",
            "Job",
            json!({"metadata": {"name": "x", "namespace": "n", "uid": "u"}, "spec": {"suspend": false, "completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 0, "template": job_template}}),
        ),
        (
            "batch/v1",
            "CronJob",
            json!({"metadata": meta, "spec": {"schedule": "@hourly", "jobTemplate": {"metadata": {"labels": {}}, "spec": {"template": job_template}}}}),
        ),
        (
            "apps/v1",
            "StatefulSet",
            json!({"metadata": meta, "spec": {"minReadySeconds": 0, "serviceName": "s", "selector": {"matchLabels": {"app": "a"}}, "template": template,
                "volumeClaimTemplates": [{"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1024Mi"}}}}]}}),
        ),
        (
            "coordination.k8s.io/v1",
            "Lease",
            json!({"metadata": meta, "spec": {"holderIdentity": "h", "renewTime": "2020-01-01T00:00:00.123456Z"}}),
        ),
        (
            "discovery.k8s.io/v1",
            "EndpointSlice",
            json!({"metadata": meta, "addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {}}], "ports": [{"port": 80}]}),
        ),
        (
            "networking.k8s.io/v1",
            "IPAddress",
            json!({"metadata": {"name": "10.0.0.1"}, "spec": {"parentRef": {"group": "", "resource": "services", "namespace": "n", "name": "s"}}}),
        ),
        (
            "networking.k8s.io/v1",
            "ServiceCIDR",
            json!({"metadata": cluster, "spec": {"cidrs": ["10.43.0.0/16"]}}),
        ),
        (
            "v1",
            "PersistentVolume",
            json!({"metadata": cluster, "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1024Mi"}, "claimRef": {"name": "c", "uid": ""},
                "hostPath": {"path": "/d"}, "mountOptions": [], "storageClassName": ""}}),
        ),
        (
            "v1",
            "PersistentVolumeClaim",
            json!({"metadata": meta, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1024Mi"}}, "storageClassName": "", "volumeName": "",
                "dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}}}),
        ),
        (
            "storage.k8s.io/v1",
            "StorageClass",
            json!({"metadata": cluster, "provisioner": "example.com/disk", "parameters": {}, "allowVolumeExpansion": false}),
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "Role",
            json!({"metadata": meta, "rules": [{"apiGroups": [""], "resources": ["pods"], "resourceNames": [], "verbs": ["get"]}]}),
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "ClusterRole",
            json!({"metadata": cluster, "rules": [], "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}}),
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "RoleBinding",
            json!({"metadata": meta, "roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "u", "apiGroup": ""}]}),
        ),
        (
            "rbac.authorization.k8s.io/v1",
            "ClusterRoleBinding",
            json!({"metadata": cluster, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": []}),
        ),
    ]
}

/// Returns the samples that contain keys or certificates.
fn certificate_samples(key: &rcgen::KeyPair) -> Vec<(&'static str, &'static str, Value)> {
    let mut params = rcgen::CertificateParams::default();
    let request = params.serialize_request(key).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = params.self_signed(key).unwrap().pem();
    let bytes = k8s_openapi::ByteString;
    let group = "certificates.k8s.io/v1";
    #[rustfmt::skip]
    let samples = vec![
        (group, "CertificateSigningRequest", json!({"metadata": {"name": "x"}, "spec": {"request": bytes(request.pem().unwrap().into()), "signerName": "e.com/s", "usages": ["any"]}})),
        (group, "ClusterTrustBundle", json!({"metadata": {"name": "x"}, "spec": {"signerName": "", "trustBundle": ca}})),
        (group, "PodCertificateRequest", json!({"metadata": {"name": "x", "namespace": "n"}, "spec": {"signerName": "e.com/s", "stubPKCS10Request": bytes(request.der().to_vec()),
            "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3"}})),
    ];
    samples
}

#[rustfmt::skip]
fn driver_and_flow_samples() -> Vec<(&'static str, &'static str, Value)> {
    let (cluster, namespaced) = (json!({"name": "x"}), json!({"name": "x", "namespace": "n"}));
    let (storage, resource, flow) = ("storage.k8s.io/v1", "resource.k8s.io/v1", "flowcontrol.apiserver.k8s.io/v1");
    let claim = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c", "tolerations": [{"key": "k"}], "capacity": {"requests": {"m": "1024Ki"}}}}]}});
    vec![
        (storage, "CSIDriver", json!({"metadata": cluster, "spec": {}})),
        (storage, "CSINode", json!({"metadata": cluster, "spec": {"drivers": []}})),
        (storage, "CSIStorageCapacity", json!({"metadata": namespaced, "storageClassName": "s", "capacity": "1024Mi"})),
        (storage, "VolumeAttachment", json!({"metadata": cluster, "spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v"}}})),
        (storage, "VolumeAttributesClass", json!({"metadata": cluster, "driverName": "d", "parameters": {"a": ""}})),
        ("storagemigration.k8s.io/v1", "StorageVersionMigration", json!({"metadata": cluster, "spec": {"resource": {"resource": "secrets"}}})),
        (resource, "DeviceClass", json!({"metadata": cluster, "spec": {"config": [{"opaque": {"driver": "d", "parameters": {"a": []}}}]}})),
        (resource, "DeviceTaintRule", json!({"metadata": cluster, "spec": {"taint": {"key": "k", "effect": "None"}}})),
        (resource, "ResourceClaim", json!({"metadata": namespaced, "spec": claim})),
        (resource, "ResourceClaimTemplate", json!({"metadata": namespaced, "spec": {"spec": claim}})),
        (resource, "ResourceSlice", json!({"metadata": cluster, "spec": {"driver": "d", "allNodes": true, "pool": {"name": "p", "resourceSliceCount": 1}, "devices": [{"name": "a", "capacity": {"m": {"value": 1}}}]}})),
        (flow, "FlowSchema", json!({"metadata": cluster, "spec": {"priorityLevelConfiguration": {"name": "l"}, "matchingPrecedence": 0}})),
        (flow, "PriorityLevelConfiguration", json!({"metadata": cluster, "spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}})),
    ]
}

#[rustfmt::skip]
fn admission_samples() -> Vec<(&'static str, &'static str, Value)> {
    let (version, cluster) = ("admissionregistration.k8s.io/v1", json!({"name": "x"}));
    let rules = json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]);
    let hooks = json!({"metadata": cluster, "webhooks": [{"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": rules, "clientConfig": {"service": {"namespace": "a", "name": "b"}}}]});
    let mutations = json!([{"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}}]);
    vec![
        (version, "MutatingWebhookConfiguration", hooks.clone()),
        (version, "ValidatingWebhookConfiguration", hooks),
        (version, "ValidatingAdmissionPolicy", json!({"metadata": cluster, "spec": {"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "true", "message": ""}]}})),
        (version, "ValidatingAdmissionPolicyBinding", json!({"metadata": cluster, "spec": {"policyName": "x", "validationActions": ["Deny"], "matchResources": {}}})),
        (version, "MutatingAdmissionPolicy", json!({"metadata": cluster, "spec": {"matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never", "mutations": mutations}})),
        (version, "MutatingAdmissionPolicyBinding", json!({"metadata": cluster, "spec": {"policyName": "x"}})),
    ]
}

/// Returns every sample. `key` signs the certificates and certificate requests among them.
pub fn all_samples(key: &rcgen::KeyPair) -> Vec<(&'static str, &'static str, Value)> {
    [
        samples(),
        certificate_samples(key),
        driver_and_flow_samples(),
        admission_samples(),
    ]
    .concat()
}
