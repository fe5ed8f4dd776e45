//! The Node authorizer: a node may access its own Node, its pods, and the Secrets, ConfigMaps and PVCs they use.
//!
//! Follows upstream's `plugin/pkg/auth/authorizer/node` (with selectors). This authorizer is first
//! in the chain and never denies a request, so RBAC may still allow any other request.

mod assigned;
pub(crate) mod csi;
mod view;

pub use view::NodeView;

use crate::authz::Decision;
use crate::authz::attributes::Attributes;
use crate::authz::{policy, rbac};
use caravel_api::ObjectMetaExt;
use caravel_api::storage::claims_of;
use k8s_openapi::api::core::v1::{EnvFromSource, EnvVar, Pod, PodSpec, Volume, VolumeProjection};
use std::sync::OnceLock;

pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

pub fn is_mirror(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key(MIRROR))
}

const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// Decides by resource. An object that pods use, such as a Secret, is allowed if one of the node's
/// pods references it. An object that belongs to a node, such as its Lease, is allowed to that
/// node. All other resources fall to the fixed rules that apply to every node.
pub fn authorize<V: NodeView + ?Sized>(request: &Attributes<'_>, view: &V) -> Decision {
    let Some(node) = request.user.as_node() else {
        return Decision::NoOpinion(String::new());
    };
    let allow_if = |is_related| allow_if_related(node, is_related);
    // A node creates mirror pods itself, so their references must not grant it access to anything.
    let used_anywhere = |uses: &dyn Fn(&Pod) -> bool| {
        view.any_pod_on(node, None, &|pod| !is_mirror(pod) && uses(pod))
    };
    // This is `used_anywhere`, but only for the pods in the request's namespace.
    let used_in_namespace = |uses: &dyn Fn(&Pod) -> bool| {
        view.any_pod_on(node, Some(request.namespace), &|pod| {
            let namespace = pod.metadata.namespace();
            namespace == request.namespace && !is_mirror(pod) && uses(pod)
        })
    };
    // Allows `verbs` on the objects that are assigned to this node, as by their `spec.nodeName`.
    let allow_if_assigned =
        |verbs: &[&str]| match assigned::check(request, node, verbs, || view.node_of(request)) {
            Ok(()) => Decision::Allow(String::new()),
            Err(why) => Decision::NoOpinion(why),
        };
    match (request.group, request.resource) {
        ("", resource @ ("secrets" | "configmaps")) => {
            if !request.is_read_only() {
                return no_opinion("can only read resources of this type");
            }
            if !request.subresource.is_empty() {
                return no_opinion("cannot read subresource");
            }
            if request.namespace.is_empty() {
                return no_opinion("can only read namespaced object of this type");
            }
            if request.name.is_empty() {
                return no_opinion("No Object name found");
            }
            let kind = if resource == "secrets" {
                Reference::Secret
            } else {
                Reference::ConfigMap
            };
            // The Secret of a CSI volume may be in another namespace than the pod.
            let is_csi_secret = || {
                resource == "secrets" && used_anywhere(&|pod| csi::needs_secret(pod, request, view))
            };
            allow_if(used_in_namespace(&|pod| refers(pod, kind, request.name)) || is_csi_secret())
        }
        ("", "persistentvolumeclaims") => match (request.verb, request.subresource) {
            ("get", "") | ("update" | "patch", "status") => allow_if(used_in_namespace(&|pod| {
                refers(pod, Reference::Claim, request.name)
            })),
            (_, "status") => no_opinion("can only get/update/patch this type"),
            _ => no_opinion("can only get individual resources of this type"),
        },
        ("", "persistentvolumes") => match (request.verb, request.subresource) {
            ("get", "") => allow_if(used_anywhere(&|pod| {
                let namespace = pod.metadata.namespace();
                claims_of(pod).any(|claim| {
                    view.volume_of_claim(namespace, &claim).as_deref() == Some(request.name)
                })
            })),
            ("get", _) => no_opinion("cannot get subresource"),
            _ => no_opinion("can only get individual resources of this type"),
        },
        ("", "serviceaccounts") => {
            let is_used = || used_in_namespace(&|pod| service_account(pod) == request.name);
            match (request.verb, request.subresource) {
                // The node passes the ServiceAccount's annotations to credential provider plugins.
                ("get", "") => allow_if(is_used()),
                ("create", "token") if !request.name.is_empty() => allow_if(is_used()),
                ("create", _) if !request.name.is_empty() => {
                    no_opinion("can only create token subresource of serviceaccount")
                }
                _ => no_opinion("can only create tokens for individual service accounts"),
            }
        }
        ("coordination.k8s.io", "leases") => authorize_lease(request, node),
        ("storage.k8s.io", "csinodes") => authorize_csi_node(request, node),
        ("storage.k8s.io", "volumeattachments") => allow_if_assigned(&["get"]),
        ("certificates.k8s.io", "podcertificaterequests") => {
            allow_if_assigned(&["create", "get", "list", "watch"])
        }
        ("resource.k8s.io", "resourceslices") => allow_if_assigned(assigned::EVERY_VERB),
        ("resource.k8s.io", "resourceclaims") => match (request.verb, request.subresource) {
            ("get", "") => allow_if(used_in_namespace(&|pod| {
                assigned::uses_claim(pod, request.name)
            })),
            _ => no_opinion("can only get individual resources of this type"),
        },
        ("", "nodes") => authorize_node(request, node),
        ("", "pods") => authorize_pod(request, node, view),
        _ => authorize_by_rules(request),
    }
}

fn no_opinion(reason: &str) -> Decision {
    Decision::NoOpinion(reason.to_owned())
}

fn allow_if_related(node: &str, is_related: bool) -> Decision {
    if is_related {
        Decision::Allow(String::new())
    } else {
        Decision::NoOpinion(format!(
            "no relationship found between node '{node}' and this object"
        ))
    }
}

fn authorize_lease(request: &Attributes<'_>, node: &str) -> Decision {
    match request.verb {
        "get" | "create" | "update" | "patch" | "delete"
            if request.namespace != NODE_LEASE_NAMESPACE =>
        {
            Decision::NoOpinion(format!(
                "can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"
            ))
        }
        // The name of a create is not known yet. The NodeRestriction admission plugin checks it.
        "create" => Decision::Allow(String::new()),
        "get" | "update" | "patch" | "delete" if request.name == node => {
            Decision::Allow(String::new())
        }
        "get" | "update" | "patch" | "delete" => {
            no_opinion("can only access node lease with the same name as the requesting node")
        }
        _ => no_opinion("can only get, create, update, patch, or delete a node lease"),
    }
}

fn authorize_csi_node(request: &Attributes<'_>, node: &str) -> Decision {
    match request.verb {
        _ if !request.subresource.is_empty() => no_opinion("cannot authorize CSINode subresources"),
        "create" => Decision::Allow(String::new()),
        "get" | "update" | "patch" | "delete" if request.name == node => {
            Decision::Allow(String::new())
        }
        "get" | "update" | "patch" | "delete" => {
            no_opinion("can only access CSINode with the same name as the requesting node")
        }
        _ => no_opinion("can only get, create, update, patch, or delete a CSINode"),
    }
}

fn authorize_node(request: &Attributes<'_>, node: &str) -> Decision {
    match (request.verb, request.subresource) {
        // Writes are allowed for any name, because the name of a create is not known at this point.
        // The NodeRestriction admission plugin later checks which Node is written.
        ("create" | "update" | "patch", "") | ("update" | "patch", "status") => {
            Decision::Allow(String::new())
        }
        ("get" | "list" | "watch", "") if request.name == node => Decision::Allow(String::new()),
        ("get" | "list" | "watch", "") if request.name.is_empty() => Decision::NoOpinion(format!(
            "node '{node}' cannot read all nodes, only its own Node object"
        )),
        ("get" | "list" | "watch", "") => Decision::NoOpinion(format!(
            "node '{node}' cannot read '{}', only its own Node object",
            request.name
        )),
        _ => no_opinion(""),
    }
}

fn authorize_pod<V: NodeView + ?Sized>(request: &Attributes<'_>, node: &str, view: &V) -> Decision {
    let is_own_pod = || view.pod_on(node, request.namespace, request.name).is_some();
    match (request.verb, request.subresource) {
        // The NodeRestriction admission plugin limits these writes to the node's own pods.
        ("create" | "delete", "") | ("update" | "patch", "status") | ("create", "eviction") => {
            Decision::Allow(String::new())
        }
        ("get", "" | "status") => allow_if_related(node, is_own_pod()),
        ("list" | "watch", "") => {
            let selects_own_node = request
                .fields
                .iter()
                .any(|field| field.equal && field.path == "spec.nodeName" && field.value == node);
            if selects_own_node || is_own_pod() {
                Decision::Allow(String::new())
            } else {
                no_opinion("can only list/watch pods with spec.nodeName field selector")
            }
        }
        _ => no_opinion(""),
    }
}

/// Allows what the fixed rules grant to every node.
fn authorize_by_rules(request: &Attributes<'_>) -> Decision {
    static RULES: OnceLock<Vec<k8s_openapi::api::rbac::v1::PolicyRule>> = OnceLock::new();
    let rules = RULES.get_or_init(policy::node_rules);
    if rules.iter().any(|rule| rbac::rule_allows(request, rule)) {
        Decision::Allow(String::new())
    } else {
        no_opinion("")
    }
}

#[derive(Clone, Copy)]
enum Reference {
    Secret,
    ConfigMap,
    Claim,
}

fn service_account(pod: &Pod) -> &str {
    let account = pod
        .spec
        .as_ref()
        .and_then(|s| s.service_account_name.as_deref());
    account.filter(|a| !a.is_empty()).unwrap_or("default")
}

fn refers(pod: &Pod, kind: Reference, name: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    match kind {
        Reference::Claim => claims_of(pod).any(|claim| claim == name),
        Reference::Secret => secret_names(spec).contains(&name),
        Reference::ConfigMap => config_map_names(spec).contains(&name),
    }
}

/// The names of all Secrets in a pod's spec: in pull secrets, the environment and volumes.
pub fn secret_names(spec: &PodSpec) -> Vec<&str> {
    let pull_secrets = spec.image_pull_secrets.iter().flatten();
    let mut names = Vec::from_iter(pull_secrets.map(|secret| secret.name.as_str()));
    for (env, env_from) in environments(spec) {
        let keys = env
            .iter()
            .filter_map(|var| var.value_from.as_ref()?.secret_key_ref.as_ref());
        names.extend(keys.map(|key| key.name.as_str()));
        let secrets = env_from
            .iter()
            .filter_map(|source| source.secret_ref.as_ref());
        names.extend(secrets.map(|secret| secret.name.as_str()));
    }
    for volume in spec.volumes.iter().flatten() {
        let mounted = volume.secret.as_ref();
        names.extend(mounted.and_then(|secret| secret.secret_name.as_deref()));
        let projected = projections(volume).filter_map(|source| source.secret.as_ref());
        names.extend(projected.map(|secret| secret.name.as_str()));
        let credentials = [
            volume.csi.as_ref().map(|csi| &csi.node_publish_secret_ref),
            volume.cephfs.as_ref().map(|cephfs| &cephfs.secret_ref),
            volume.iscsi.as_ref().map(|iscsi| &iscsi.secret_ref),
            volume.rbd.as_ref().map(|rbd| &rbd.secret_ref),
        ];
        for reference in credentials.into_iter().flatten() {
            names.extend(reference.as_ref().map(|secret| secret.name.as_str()));
        }
    }
    names
}

/// The names of all ConfigMaps in a pod's spec: in the environment and volumes.
pub(crate) fn config_map_names(spec: &PodSpec) -> Vec<&str> {
    let mut names = Vec::new();
    for (env, env_from) in environments(spec) {
        let keys = env
            .iter()
            .filter_map(|var| var.value_from.as_ref()?.config_map_key_ref.as_ref());
        names.extend(keys.map(|key| key.name.as_str()));
        let maps = env_from
            .iter()
            .filter_map(|source| source.config_map_ref.as_ref());
        names.extend(maps.map(|map| map.name.as_str()));
    }
    for volume in spec.volumes.iter().flatten() {
        names.extend(volume.config_map.as_ref().map(|map| map.name.as_str()));
        let projected = projections(volume).filter_map(|source| source.config_map.as_ref());
        names.extend(projected.map(|map| map.name.as_str()));
    }
    names
}

/// The `env` and `envFrom` of each init, regular and ephemeral container.
fn environments(spec: &PodSpec) -> impl Iterator<Item = (&[EnvVar], &[EnvFromSource])> {
    let init = spec.init_containers.iter().flatten();
    let declared = init
        .chain(&spec.containers)
        .map(|container| (&container.env, &container.env_from));
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    let ephemeral = ephemeral.map(|container| (&container.env, &container.env_from));
    declared.chain(ephemeral).map(|(env, env_from)| {
        (
            env.as_deref().unwrap_or_default(),
            env_from.as_deref().unwrap_or_default(),
        )
    })
}

fn projections(volume: &Volume) -> impl Iterator<Item = &VolumeProjection> {
    let projected = volume.projected.iter();
    projected.flat_map(|projected| projected.sources.iter().flatten())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::user::UserInfo;
    use caravel_api::selector::parse_fields;

    fn is_on(pod: &Pod, node: &str) -> bool {
        pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
    }

    /// A cluster with these pods. Any other object named `on-NODE` is assigned to that node.
    struct View(Vec<Arc<Pod>>);
    impl NodeView for View {
        fn any_pod_on(&self, node: &str, _: Option<&str>, test: &dyn Fn(&Pod) -> bool) -> bool {
            self.0.iter().any(|pod| is_on(pod, node) && test(pod))
        }
        fn pod_on(&self, node: &str, namespace: &str, name: &str) -> Option<Arc<Pod>> {
            let found = self.0.iter().find(|pod| {
                pod.metadata.namespace.as_deref() == Some(namespace)
                    && pod.metadata.name.as_deref() == Some(name)
            });
            found.filter(|pod| is_on(pod, node)).cloned()
        }
        fn volume_of_claim(&self, _: &str, claim: &str) -> Option<String> {
            Some(format!("pv-{claim}"))
        }
        fn uid_of_service_account(&self, _: &str, name: &str) -> Option<String> {
            Some(format!("uid-{name}"))
        }
        fn node_of(&self, request: &Attributes<'_>) -> Option<String> {
            request.name.strip_prefix("on-").map(str::to_owned)
        }
        fn uid_of_node(&self, _: &str) -> Option<String> {
            None
        }
    }

    #[test]
    fn a_mirror_pod_gives_its_node_no_access_to_the_objects_that_it_references() {
        // The pod's ephemeral volume `0` has the claim `p-0`.
        for mirror in [false, true] {
            let annotations = serde_json::json!({if mirror { MIRROR } else { "other" }: "x"});
            let view = View(vec![serde_json::from_value(serde_json::json!({
                "metadata": {"name": "p", "namespace": "ns", "annotations": annotations},
                "spec": {"nodeName": "n1", "imagePullSecrets": [{"name": "s"}],
                    "volumes": [{"name": "0", "ephemeral": {}}, {"name": "c", "configMap": {"name": "c"}}]}
            })).unwrap()]);
            let node = UserInfo::node("n1");
            let request_for = |verb, resource, name| {
                Attributes::resource(&node, verb, "", resource, "ns").named(name)
            };
            for request in [
                request_for("get", "secrets", "s"),
                request_for("get", "configmaps", "c"),
                request_for("patch", "persistentvolumeclaims", "p-0").sub("status"),
                request_for("get", "persistentvolumes", "pv-p-0"),
                request_for("create", "serviceaccounts", "default").sub("token"),
                request_for("get", "serviceaccounts", "default"),
            ] {
                assert_eq!(
                    authorize(&request, &view).is_allowed(),
                    !mirror,
                    "{}",
                    request.denial("")
                );
            }
            assert!(authorize(&request_for("get", "pods", "p"), &view).is_allowed());
        }
    }

    #[test]
    fn a_node_may_access_only_objects_assigned_to_it() {
        let pod = serde_json::json!({"metadata": {"namespace": "ns"}, "spec": {"nodeName": "n1", "resourceClaims": [{"resourceClaimName": "gpu"}]},
            "status": {"resourceClaimStatuses": [{"resourceClaimName": "generated"}], "extendedResourceClaimStatus": {"resourceClaimName": "extended"}}});
        let view = View(vec![serde_json::from_value(pod).unwrap()]);
        let node = UserInfo::node("n1");
        // Columns: verb, group, resource, name, field selector, and whether it is allowed.
        #[rustfmt::skip]
        let cases = [
            ("get", "storage.k8s.io", "volumeattachments", "on-n1", "", true),
            ("get", "storage.k8s.io", "volumeattachments", "on-n2", "", false),
            ("delete", "storage.k8s.io", "volumeattachments", "on-n1", "", false),
            ("update", "resource.k8s.io", "resourceslices", "on-n1", "", true),
            ("update", "resource.k8s.io", "resourceslices", "on-n2", "", false),
            ("deletecollection", "resource.k8s.io", "resourceslices", "", "spec.nodeName=n1", true),
            ("list", "resource.k8s.io", "resourceslices", "", "spec.nodeName!=n1", false),
            ("get", "resource.k8s.io", "resourceclaims", "gpu", "", true),
            ("get", "resource.k8s.io", "resourceclaims", "generated", "", true),
            ("get", "resource.k8s.io", "resourceclaims", "extended", "", true),
            ("get", "resource.k8s.io", "resourceclaims", "other", "", false),
            ("create", "certificates.k8s.io", "podcertificaterequests", "", "", true),
            ("watch", "certificates.k8s.io", "podcertificaterequests", "", "", false),
        ];
        for (verb, group, resource, name, fields, allowed) in cases {
            let fields = &parse_fields(fields).unwrap();
            let request = Attributes {
                fields,
                name,
                ..Attributes::resource(&node, verb, group, resource, "ns")
            };
            assert_eq!(
                authorize(&request, &view).is_allowed(),
                allowed,
                "{request:?}"
            );
        }
    }

    #[test]
    fn a_node_may_access_what_its_pods_use() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "spec": {"nodeName": "n1", "serviceAccountName": "sa", "imagePullSecrets": [{"name": "pull"}],
                "containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "env"}}], "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "k"}}}]}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "t", "projected": {"sources": [{"configMap": {"name": "root"}}]}}]}
        })).unwrap();
        let view = View(vec![Arc::new(pod)]);
        let (n1, n2, jane) = (
            UserInfo::node("n1"),
            UserInfo::node("n2"),
            UserInfo::new("jane", &[]),
        );
        let own = parse_fields("spec.nodeName=n1").unwrap();
        let others = parse_fields("spec.nodeName!=n1").unwrap();
        let secret =
            |user, verb, name| Attributes::resource(user, verb, "", "secrets", "ns").named(name);
        let renew_lease = |name| {
            let group = "coordination.k8s.io";
            Attributes::resource(&n1, "update", group, "leases", NODE_LEASE_NAMESPACE).named(name)
        };
        let cases = [
            (secret(&n1, "get", "pull"), true),
            (secret(&n1, "watch", "env"), true),
            (secret(&n1, "get", "other"), false),
            (secret(&n1, "update", "env"), false),
            (secret(&n1, "list", ""), false),
            (secret(&n2, "get", "pull"), false),
            (secret(&jane, "get", "pull"), false),
            (
                Attributes::resource(&n1, "get", "", "configmaps", "ns").named("root"),
                true,
            ),
            (
                Attributes::resource(&n1, "get", "", "configmaps", "other").named("root"),
                false,
            ),
            (
                Attributes::resource(&n1, "get", "", "persistentvolumes", "").named("pv-data"),
                true,
            ),
            (
                Attributes::resource(&n1, "create", "", "serviceaccounts", "ns")
                    .named("sa")
                    .sub("token"),
                true,
            ),
            (
                Attributes::resource(&n1, "create", "", "serviceaccounts", "ns")
                    .named("admin")
                    .sub("token"),
                false,
            ),
            (Attributes::resource(&n1, "list", "", "pods", ""), false),
            (
                Attributes {
                    fields: &own,
                    ..Attributes::resource(&n1, "watch", "", "pods", "")
                },
                true,
            ),
            (
                Attributes {
                    fields: &own,
                    ..Attributes::resource(&n2, "watch", "", "pods", "")
                },
                false,
            ),
            (
                Attributes {
                    fields: &others,
                    ..Attributes::resource(&n1, "watch", "", "pods", "")
                },
                false,
            ),
            (renew_lease("n1"), true),
            (renew_lease("n2"), false),
            (
                Attributes::resource(&n1, "create", "authentication.k8s.io", "tokenreviews", ""),
                true,
            ),
            (
                Attributes::resource(&n1, "delete", "apps", "deployments", "ns").named("d"),
                false,
            ),
        ];
        for (request, allowed) in cases {
            assert_eq!(
                authorize(&request, &view).is_allowed(),
                allowed,
                "{}",
                request.denial("")
            );
        }
    }
}
