//! The default roles for people, nodes and components, and their bindings.
//!
//! The tables follow upstream's `bootstrappolicy/policy.go` and `namespace_policy.go`, with
//! Caravel's own entries at the end of each table. A node also does the work of kube-proxy, so
//! nodes have `system:node-proxier` and `caravel:node`. A node's DNS server and Ingress proxy have
//! narrower roles of their own.
//!
//! A rule is (verbs, API groups, resources). The verb `R` (or `READ`) stands for get, list and
//! watch, and `W` for all verbs that write. A word in brackets is a resource name. With the group
//! `url`, the resources are non-resource URLs. The rule `EVENTS` allows writing Events.

use super::Bootstrap;
use super::table::{
    EVENTS, READ, RuleSpec, binding, cluster_binding, cluster_role, meta, role, rules,
};
use k8s_openapi::api::rbac::v1::{AggregationRule, ClusterRole, PolicyRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

const TO_ADMIN: (&str, &str) = ("rbac.authorization.k8s.io/aggregate-to-admin", "true");
const TO_EDIT: (&str, &str) = ("rbac.authorization.k8s.io/aggregate-to-edit", "true");
const TO_VIEW: (&str, &str) = ("rbac.authorization.k8s.io/aggregate-to-view", "true");

#[rustfmt::skip] // a table
const NODE: &[RuleSpec] = &[
    ("create", "authentication.k8s.io", "tokenreviews"),
    ("create", "authorization.k8s.io", "localsubjectaccessreviews subjectaccessreviews"),
    (READ, "core", "services"),
    ("create get list watch", "core", "nodes"),
    ("patch update", "core", "nodes/status"),
    ("patch update", "core", "nodes"),
    EVENTS,
    (READ, "core", "pods"),
    ("create delete", "core", "pods"),
    ("patch update", "core", "pods/status"),
    ("create", "core", "pods/eviction"),
    (READ, "core", "configmaps secrets"),
    ("get", "core", "persistentvolumeclaims persistentvolumes"),
    ("get", "core", "endpoints"),
    ("create get list watch", "certificates.k8s.io", "certificatesigningrequests"),
    ("create delete get patch update", "coordination.k8s.io", "leases"),
    ("get", "storage.k8s.io", "volumeattachments"),
    ("create", "core", "serviceaccounts/token"),
    ("get patch update", "core", "persistentvolumeclaims/status"),
    (READ, "storage.k8s.io", "csidrivers"),
    ("create delete get patch update", "storage.k8s.io", "csinodes"),
    (READ, "node.k8s.io", "runtimeclasses"),
    (READ, "certificates.k8s.io", "clustertrustbundles"),
];

type Labels = &'static [(&'static str, &'static str)];

/// (name, aggregation labels, rules)
#[rustfmt::skip] // a table
const ROLES: &[(&str, Labels, &[RuleSpec])] = &[
    ("cluster-admin", &[], &[("*", "*", "*"), ("*", "url", "*")]),
    ("system:discovery", &[], &[("get", "url", "/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/")]),
    ("system:monitoring", &[], &[("get", "url", "/healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/*"), ("get", "core", "nodes/metrics")]),
    ("system:basic-user", &[], &[("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews"), ("create", "authentication.k8s.io", "selfsubjectreviews")]),
    ("system:public-info-viewer", &[], &[("get", "url", "/healthz /livez /readyz /version /version/")]),
    ("system:service-account-issuer-discovery", &[], &[("get", "url", "/.well-known/openid-configuration /.well-known/openid-configuration/ /openid/v1/jwks /openid/v1/jwks/")]),
    ("system:aggregate-to-admin", &[TO_ADMIN], &[
        ("create", "authorization.k8s.io", "localsubjectaccessreviews"), ("R W", "rbac.authorization.k8s.io", "roles rolebindings"),
    ]),
    ("system:aggregate-to-edit", &[TO_EDIT], &[
        (READ, "core", "pods/attach pods/proxy pods/exec pods/portforward secrets services/proxy"), ("impersonate", "core", "serviceaccounts"),
        ("W", "core", "pods pods/attach pods/proxy pods/exec pods/portforward"), ("create", "core", "pods/eviction"),
        ("W", "core", "replicationcontrollers replicationcontrollers/scale serviceaccounts services services/proxy persistentvolumeclaims configmaps secrets events"),
        ("create", "core", "serviceaccounts/token"),
        ("W", "apps", "statefulsets statefulsets/scale daemonsets deployments deployments/scale deployments/rollback replicasets replicasets/scale"),
        ("W", "autoscaling", "horizontalpodautoscalers"), ("W", "batch", "jobs cronjobs"),
        ("W", "extensions", "daemonsets deployments deployments/scale deployments/rollback ingresses replicasets replicasets/scale replicationcontrollers/scale networkpolicies"),
        ("W", "policy", "poddisruptionbudgets"), ("W", "networking.k8s.io", "networkpolicies ingresses"),
        ("create delete deletecollection get list patch update watch", "coordination.k8s.io", "leases"), ("W", "resource.k8s.io", "resourceclaims resourceclaimtemplates"),
        ("W", "events.k8s.io", "events"),
    ]),
    ("system:aggregate-to-view", &[TO_VIEW], &[
        (READ, "core", "pods replicationcontrollers replicationcontrollers/scale serviceaccounts services services/status endpoints persistentvolumeclaims persistentvolumeclaims/status configmaps"),
        (READ, "core", "limitranges resourcequotas bindings events pods/status resourcequotas/status namespaces/status replicationcontrollers/status pods/log"),
        (READ, "core", "namespaces"), (READ, "discovery.k8s.io", "endpointslices"),
        (READ, "apps", "controllerrevisions statefulsets statefulsets/status statefulsets/scale daemonsets daemonsets/status deployments deployments/status deployments/scale replicasets replicasets/status replicasets/scale"),
        (READ, "autoscaling", "horizontalpodautoscalers horizontalpodautoscalers/status"), (READ, "batch", "jobs cronjobs cronjobs/status jobs/status"),
        (READ, "extensions", "daemonsets daemonsets/status deployments deployments/scale deployments/status ingresses ingresses/status replicasets replicasets/scale replicasets/status replicationcontrollers/scale networkpolicies"),
        (READ, "policy", "poddisruptionbudgets poddisruptionbudgets/status"), (READ, "networking.k8s.io", "networkpolicies ingresses ingresses/status"),
        (READ, "resource.k8s.io", "resourceclaims resourceclaims/status resourceclaimtemplates"), (READ, "events.k8s.io", "events"),
    ]),
    ("system:heapster", &[], &[(READ, "core", "events pods nodes namespaces"), (READ, "extensions", "deployments")]),
    ("system:node", &[], NODE),
    ("system:node-problem-detector", &[], &[("get", "core", "nodes"), ("patch", "core", "nodes/status"), EVENTS]),
    ("system:kubelet-api-admin", &[], &[(READ, "core", "nodes"), ("proxy", "core", "nodes"), ("*", "core", "nodes/proxy nodes/metrics nodes/stats nodes/log nodes/spec nodes/checkpoint nodes/configz nodes/healthz nodes/pods")]),
    ("system:node-bootstrapper", &[], &[("create get list watch", "certificates.k8s.io", "certificatesigningrequests")]),
    ("system:auth-delegator", &[], &[("create", "authentication.k8s.io", "tokenreviews"), ("create", "authorization.k8s.io", "subjectaccessreviews")]),
    ("system:kube-aggregator", &[], &[(READ, "core", "services endpoints")]),
    ("system:kube-controller-manager", &[], &[
        EVENTS, ("create", "coordination.k8s.io", "leases"), ("get update", "coordination.k8s.io", "leases [kube-controller-manager]"), ("create", "core", "secrets serviceaccounts"),
        ("delete", "core", "secrets"), ("get", "core", "configmaps namespaces secrets serviceaccounts"), ("update", "core", "secrets serviceaccounts"),
        ("create", "authentication.k8s.io", "tokenreviews"), ("create", "authorization.k8s.io", "subjectaccessreviews"), ("list watch", "*", "*"), ("create", "core", "serviceaccounts/token"),
    ]),
    ("system:kube-dns", &[], &[("list watch", "core", "endpoints services")]),
    ("system:persistent-volume-provisioner", &[], &[
        ("R create delete", "core", "persistentvolumes"), ("R update", "core", "persistentvolumeclaims"), (READ, "storage.k8s.io", "storageclasses"), ("watch", "core", "events"), EVENTS,
    ]),
    ("system:certificates.k8s.io:certificatesigningrequests:nodeclient", &[], &[("create", "certificates.k8s.io", "certificatesigningrequests/nodeclient")]),
    ("system:certificates.k8s.io:certificatesigningrequests:selfnodeclient", &[], &[("create", "certificates.k8s.io", "certificatesigningrequests/selfnodeclient")]),
    ("system:volume-scheduler", &[], &[(READ, "core", "persistentvolumeclaims persistentvolumes"), (READ, "storage.k8s.io", "storageclasses"), ("update patch", "core", "persistentvolumes"), ("update patch", "core", "persistentvolumeclaims")]),
    ("system:certificates.k8s.io:legacy-unknown-approver", &[], &[("approve", "certificates.k8s.io", "signers [kubernetes.io/legacy-unknown]")]),
    ("system:certificates.k8s.io:kubelet-serving-approver", &[], &[("approve", "certificates.k8s.io", "signers [kubernetes.io/kubelet-serving]")]),
    ("system:certificates.k8s.io:kube-apiserver-client-approver", &[], &[("approve", "certificates.k8s.io", "signers [kubernetes.io/kube-apiserver-client]")]),
    ("system:certificates.k8s.io:kube-apiserver-client-kubelet-approver", &[], &[("approve", "certificates.k8s.io", "signers [kubernetes.io/kube-apiserver-client-kubelet]")]),
    ("system:kube-scheduler", &[], &[
        EVENTS, ("create", "coordination.k8s.io", "leases"), ("get update", "coordination.k8s.io", "leases [kube-scheduler]"), (READ, "core", "nodes"), ("delete get list watch", "core", "pods"),
        ("create", "core", "bindings pods/binding"), ("patch update", "core", "pods/status"), (READ, "core", "replicationcontrollers services"), (READ, "apps extensions", "replicasets"),
        (READ, "apps", "statefulsets"), (READ, "policy", "poddisruptionbudgets"), (READ, "core", "persistentvolumeclaims persistentvolumes"),
        ("create", "authentication.k8s.io", "tokenreviews"), ("create", "authorization.k8s.io", "subjectaccessreviews"), (READ, "storage.k8s.io", "csinodes csidrivers csistoragecapacities"), (READ, "core", "namespaces"),
        (READ, "storage.k8s.io", "volumeattachments"), (READ, "resource.k8s.io", "deviceclasses devicetaintrules resourceslices"), ("R create delete patch update", "resource.k8s.io", "resourceclaims"),
        ("R patch update", "resource.k8s.io", "resourceclaims/status"), ("patch update", "resource.k8s.io", "resourceclaims/binding"), ("update", "core", "pods/finalizers"),
        ("list watch", "coordination.k8s.io", "leases [kube-scheduler]"), ("R W", "coordination.k8s.io", "leasecandidates"),
    ]),
    ("system:cluster-trust-bundle-discovery", &[], &[(READ, "certificates.k8s.io", "clustertrustbundles")]),
    ("system:node-proxier", &[], &[
        ("list watch", "core", "services endpoints"), (READ, "core", "nodes"), EVENTS, ("list watch", "discovery.k8s.io", "endpointslices"), (READ, "networking.k8s.io", "servicecidrs"),
    ]),
    // The same role as in metrics-server's manifests.
    ("system:aggregated-metrics-reader", &[TO_VIEW, TO_EDIT, TO_ADMIN], &[(READ, "metrics.k8s.io", "pods nodes")]),
    // Uninstalling metrics-server deletes the role above, so this copy keeps metrics readable.
    ("caravel:metrics-reader", &[TO_VIEW], &[(READ, "metrics.k8s.io", "pods nodes")]),
    ("caravel:node", &[], &[(READ, "core", "namespaces"), (READ, "networking.k8s.io", "networkpolicies"), ("get", "url", "/caravel/v1/network-policy"), (READ, "networking.k8s.io", "ingresses ingressclasses"), ("get", "url", "/caravel/v1/ingress-certificates"), ("get", "url", "/caravel/v1/tunnel")]),
    ("caravel:dns-server", &[], &[("list watch", "core", "nodes services"), ("list watch", "discovery.k8s.io", "endpointslices")]),
    ("caravel:ingress-proxy", &[], &[
        ("list watch", "core", "services"), ("list watch", "discovery.k8s.io", "endpointslices"), ("list watch", "networking.k8s.io", "ingresses ingressclasses networkpolicies servicecidrs"),
        ("get", "url", "/caravel/v1/ingress-certificates"),
    ]),
];

/// (name, labels, labels of the roles that it is made of)
#[rustfmt::skip] // a table
const AGGREGATED: &[(&str, Labels, Labels)] = &[
    ("admin", &[], &[TO_ADMIN]),
    ("edit", &[TO_ADMIN], &[TO_EDIT]),
    ("view", &[TO_EDIT], &[TO_VIEW]),
];

/// (name of the binding, name of the role, subjects)
#[rustfmt::skip] // a table
const BINDINGS: &[(&str, &str, &str)] = &[
    ("cluster-admin", "cluster-admin", "group:system:masters"),
    ("system:monitoring", "system:monitoring", "group:system:monitoring"),
    ("system:discovery", "system:discovery", "group:system:authenticated"),
    ("system:basic-user", "system:basic-user", "group:system:authenticated"),
    ("system:public-info-viewer", "system:public-info-viewer", "group:system:authenticated group:system:unauthenticated"),
    ("system:node-proxier", "system:node-proxier", "user:system:kube-proxy"),
    ("system:kube-controller-manager", "system:kube-controller-manager", "user:system:kube-controller-manager"),
    ("system:kube-dns", "system:kube-dns", "sa:kube-system/kube-dns"),
    ("system:kube-scheduler", "system:kube-scheduler", "user:system:kube-scheduler"),
    ("system:volume-scheduler", "system:volume-scheduler", "user:system:kube-scheduler"),
    ("system:service-account-issuer-discovery", "system:service-account-issuer-discovery", "group:system:serviceaccounts"),
    ("system:cluster-trust-bundle-discovery", "system:cluster-trust-bundle-discovery", "group:system:serviceaccounts"),
    // External verifiers of tokens have no identity in the cluster, and the discovery documents are public.
    ("caravel:service-account-issuer-discovery", "system:service-account-issuer-discovery", "group:system:unauthenticated"),
    ("caravel:node-proxier", "system:node-proxier", "group:system:nodes"),
    ("caravel:node", "caravel:node", "group:system:nodes"),
    ("caravel:dns-server", "caravel:dns-server", "group:system:node-dns"),
    ("caravel:ingress-proxy", "caravel:ingress-proxy", "group:system:node-ingress"),
];

const LEADER_LOCKS: RuleSpec = (
    "create R update",
    "coordination.k8s.io",
    "leases leasecandidates",
);

/// (namespace, name, rules)
#[rustfmt::skip] // a table
const NAMESPACED: &[(&str, &str, &[RuleSpec])] = &[
    ("kube-system", "extension-apiserver-authentication-reader", &[(READ, "core", "configmaps [extension-apiserver-authentication]")]),
    ("kube-system", "system:controller:bootstrap-signer", &[(READ, "core", "secrets")]),
    ("kube-system", "system:controller:cloud-provider", &[("create R update", "core", "configmaps")]),
    ("kube-system", "system:controller:token-cleaner", &[("R delete", "core", "secrets"), EVENTS]),
    ("kube-system", "system::leader-locking-kube-controller-manager", &[("watch", "core", "configmaps"), ("get update", "core", "configmaps [kube-controller-manager]"), LEADER_LOCKS]),
    ("kube-system", "system::leader-locking-kube-scheduler", &[("watch", "core", "configmaps"), ("get update", "core", "configmaps [kube-scheduler]"), LEADER_LOCKS]),
    ("kube-public", "system:controller:bootstrap-signer", &[(READ, "core", "configmaps"), ("update", "core", "configmaps [cluster-info]"), EVENTS]),
    ("kube-system", "caravel:dns-server", &[("list watch", "core", "configmaps [kube-dns]")]),
    ("default", "caravel:ingress-proxy", &[("create", "core", "events")]),
    ("kube-system", "caravel:ingress-proxy", &[("list watch", "core", "configmaps")]),
];

/// (namespace, name of the binding, name of the role, subjects)
#[rustfmt::skip] // a table
const NAMESPACED_BINDINGS: &[(&str, &str, &str, &str)] = &[
    ("kube-system", "system::extension-apiserver-authentication-reader", "extension-apiserver-authentication-reader", "user:system:kube-controller-manager user:system:kube-scheduler"),
    ("kube-system", "system:controller:bootstrap-signer", "system:controller:bootstrap-signer", "sa:kube-system/bootstrap-signer"),
    ("kube-system", "system:controller:cloud-provider", "system:controller:cloud-provider", "sa:kube-system/cloud-provider"),
    ("kube-system", "system:controller:token-cleaner", "system:controller:token-cleaner", "sa:kube-system/token-cleaner"),
    ("kube-system", "system::leader-locking-kube-controller-manager", "system::leader-locking-kube-controller-manager", "user:system:kube-controller-manager sa:kube-system/kube-controller-manager"),
    ("kube-system", "system::leader-locking-kube-scheduler", "system::leader-locking-kube-scheduler", "user:system:kube-scheduler sa:kube-system/kube-scheduler"),
    ("kube-public", "system:controller:bootstrap-signer", "system:controller:bootstrap-signer", "sa:kube-system/bootstrap-signer"),
    ("kube-system", "caravel:dns-server", "caravel:dns-server", "group:system:node-dns"),
    ("default", "caravel:ingress-proxy", "caravel:ingress-proxy", "group:system:node-ingress"),
    ("kube-system", "caravel:ingress-proxy", "caravel:ingress-proxy", "group:system:node-ingress"),
];

/// The rules that the node authorizer applies to every node, in addition to its checks for
/// particular objects.
pub fn node_rules() -> Vec<PolicyRule> {
    rules(NODE)
}

/// Builds a ClusterRole that gets its rules from the roles that have one of `part_labels`.
fn aggregated_role(name: &str, labels: Labels, part_labels: Labels) -> ClusterRole {
    let selectors = part_labels.iter().map(|&(key, value)| LabelSelector {
        match_labels: Some([(key.to_owned(), value.to_owned())].into()),
        match_expressions: None,
    });
    ClusterRole {
        metadata: meta(None, name, labels),
        rules: Some(vec![]),
        aggregation_rule: Some(AggregationRule {
            cluster_role_selectors: Some(selectors.collect()),
        }),
    }
}

pub(super) fn bootstrap() -> Bootstrap {
    let mut cluster_roles: Vec<ClusterRole> = ROLES
        .iter()
        .map(|(name, labels, rows)| cluster_role(name, labels, rows))
        .collect();
    for (name, labels, part_labels) in AGGREGATED {
        cluster_roles.push(aggregated_role(name, labels, part_labels));
    }
    Bootstrap {
        cluster_roles,
        cluster_role_bindings: BINDINGS
            .iter()
            .map(|(name, role, subjects)| cluster_binding(name, role, subjects))
            .collect(),
        roles: NAMESPACED
            .iter()
            .map(|(namespace, name, rows)| role(namespace, name, rows))
            .collect(),
        role_bindings: NAMESPACED_BINDINGS
            .iter()
            .map(|(namespace, name, role, subjects)| binding(namespace, name, role, subjects))
            .collect(),
    }
}
