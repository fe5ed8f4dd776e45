//! Creates the built-in objects: namespaces, default RBAC policy, the ServiceCIDR, the `kubernetes`
//! and `kube-dns` Services, the StorageClass and PriorityClasses, and the CAs that extension API
//! servers must trust.
//!
//! `bootstrap` runs at every start and creates what is missing. Of the existing objects, it updates
//! only the default RBAC policy, as upstream does, and the ServiceCIDR. `publish_cas` runs during a
//! CA rotation.

mod disabled;

use crate::config::{Component, ServerConfig};
use anyhow::{Context, Result};
use caravel_api::storage::{LOCAL_PATH, is_default};
use caravel_api::{ApiError, Kind, ObjectMetaExt, ObjectName, ResourceType};
use caravel_apiserver::{ApiServer, DeleteOptions, Internal};
use caravel_auth::certificate::SERVING_SIGNER;
use caravel_auth::{Authority, UserInfo, policy};
use caravel_exporter::warnings::Warning;
use caravel_host::PerHost;
use caravel_store::{NoQuorum, Snapshot, Store};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, Subject,
};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use std::sync::Arc;

const NAMESPACES: &[&str] = &["default", "kube-system", "kube-public", "kube-node-lease"];
const MANAGER: &str = "kube-apiserver";
const LOCAL_PATH_CLASS: &str = "local-path";
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Creates or reconciles all built-in objects.
pub(crate) async fn bootstrap(
    api: &Arc<ApiServer>,
    config: &ServerConfig,
    authority: &Authority,
) -> Result<()> {
    let client = api.internal(UserInfo::apiserver(), None).manager(MANAGER);
    warn_of_overlap(config);
    for name in NAMESPACES {
        let object =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        ensure(&client, "", "namespaces", "", object).await?;
    }
    default_policy(&client, api.store()).await?;
    service_cidr(&client, api.store(), config).await?;
    let (api_service, dns_service) = services(config);
    ensure(&client, "", "services", "default", api_service).await?;
    if config.cluster.is_enabled(Component::Dns) {
        ensure(&client, "", "services", "kube-system", dns_service).await?;
    } else {
        let name = ObjectName::new("kube-system", "kube-dns");
        disabled::delete::<Service>(&client, api.store(), &name).await?;
    }
    let_nodes_read_dns_settings(&client).await?;
    for (name, value) in caravel_registry::policy::priority_class::SYSTEM {
        let class = json!({ "metadata": { "name": name }, "value": value });
        ensure(&client, "scheduling.k8s.io", "priorityclasses", "", class).await?;
    }
    ensure(
        &client,
        "",
        "configmaps",
        "kube-system",
        extension_authentication(authority),
    )
    .await?;
    let bundle = trust_bundle(authority);
    ensure(
        &client,
        "certificates.k8s.io",
        "clustertrustbundles",
        "",
        bundle,
    )
    .await?;
    if config.cluster.is_enabled(Component::LocalStorage) {
        local_path(&client, api.store()).await?;
    } else {
        let name = ObjectName::cluster(LOCAL_PATH_CLASS);
        disabled::delete::<StorageClass>(&client, api.store(), &name).await?;
    }
    let_nodes_read_storage_classes(&client).await
}

/// The prefix of the ClusterTrustBundle's name. The first digits of the CA's hash follow it.
const TRUST_BUNDLE_PREFIX: &str = "kubernetes.io:kube-apiserver-serving:";
const HASH_DIGITS: usize = 24;

fn trust_bundle(authority: &Authority) -> Value {
    json!({
        "metadata": { "name": format!("{TRUST_BUNDLE_PREFIX}{}", &authority.ca_hash()[..HASH_DIGITS]) },
        "spec": { "signerName": SERVING_SIGNER, "trustBundle": authority.ca_pem() },
    })
}

/// Updates the published CAs after a step of a CA rotation. Nodes renew their certificates when the
/// trust bundle changes.
pub(crate) async fn publish_cas(api: &Arc<ApiServer>, authority: &Authority) -> Result<()> {
    let client = api.internal(UserInfo::apiserver(), None).manager(MANAGER);
    let snapshot = api.store().snapshot();
    update_extension_cas(&client, &snapshot, authority).await?;
    let current = publish_trust_bundle(&client, &snapshot, authority).await?;
    delete_earlier_trust_bundles(&client, &snapshot, &current).await
}

/// Updates the CAs in the ConfigMap that aggregated API servers read, and leaves its other keys.
async fn update_extension_cas(
    client: &Internal,
    snapshot: &Snapshot,
    authority: &Authority,
) -> Result<()> {
    let mut wanted: ConfigMap = caravel_codec::from_value(&extension_authentication(authority))?;
    wanted.metadata.namespace = Some("kube-system".to_owned());
    let found = snapshot.get::<ConfigMap>(&name_of(&wanted))?;
    create_or_update(client, &wanted, found.as_deref(), |copy| {
        let before = copy.data.clone();
        let wanted_data = wanted.data.clone().unwrap_or_default();
        let cas = wanted_data
            .into_iter()
            .filter(|(key, _)| key.ends_with("ca-file"));
        copy.data.get_or_insert_default().extend(cas);
        copy.data != before
    })
    .await
}

/// Creates or updates the ClusterTrustBundle of the current CA, and returns its name.
async fn publish_trust_bundle(
    client: &Internal,
    snapshot: &Snapshot,
    authority: &Authority,
) -> Result<ObjectName> {
    let mut wanted: ClusterTrustBundle = caravel_codec::from_value(&trust_bundle(authority))?;
    // After a rotation of the service account signing key, the bundle also carries that key's ID.
    let tokens = authority.tokens();
    let annotate = |bundle: &mut ClusterTrustBundle| {
        if let Some(id) = tokens.rotated_key_id() {
            let annotations = bundle.metadata.annotations.get_or_insert_default();
            annotations.insert(caravel_auth::token::KEY_ID.to_owned(), id.to_owned());
        }
    };
    annotate(&mut wanted);
    let found = snapshot.get::<ClusterTrustBundle>(&name_of(&wanted))?;
    create_or_update(client, &wanted, found.as_deref(), |copy| {
        let before = copy.clone();
        copy.spec = wanted.spec.clone();
        annotate(copy);
        *copy != before
    })
    .await?;
    Ok(name_of(&wanted))
}

async fn delete_earlier_trust_bundles(
    client: &Internal,
    snapshot: &Snapshot,
    current: &ObjectName,
) -> Result<()> {
    let resource_type = <ClusterTrustBundle as Kind>::resource_type();
    for bundle in snapshot.all::<ClusterTrustBundle>(None) {
        let other = name_of(&*bundle?);
        let Some(hash) = other.name.strip_prefix(TRUST_BUNDLE_PREFIX) else {
            continue;
        };
        let is_ours =
            hash.len() == HASH_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_ours && other != *current {
            let options = DeleteOptions::default();
            client
                .delete(resource_type, "", &other.name, &options)
                .await?;
        }
    }
    Ok(())
}

/// Reconciles the default ServiceCIDR. A second IP family may be added, but the first cannot
/// change. The ServiceCIDR's annotations carry cluster-wide settings to the nodes, such as pod
/// encryption.
///
/// ```text
/// stored          this server's setting         result
/// 10.43.0.0/16    10.43.0.0/16,fd00:43::/112    the second range is added
/// 10.43.0.0/16    10.53.0.0/16                  the stored range stays, with a warning
/// 10.43.0.0/16    fd00:43::/112,10.43.0.0/16    an error
/// ```
async fn service_cidr(client: &Internal, store: &Store, config: &ServerConfig) -> Result<()> {
    let configured = config.cluster.service_cidr.iter();
    let wanted_ranges = Vec::from_iter(configured.map(|range| range.to_string()));
    let name = ObjectName::cluster("kubernetes");
    let found = store.snapshot().get::<ServiceCIDR>(&name)?;
    let stored_spec = found.as_ref().and_then(|object| object.spec.as_ref());
    if let Some(stored_ranges) = stored_spec.and_then(|spec| spec.cidrs.as_deref()) {
        check_service_ranges(stored_ranges, &wanted_ranges, config)?;
    }
    let wanted = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": wanted_ranges}});
    let mut wanted: ServiceCIDR = caravel_codec::from_value(&wanted)?;
    set_annotations(&mut wanted, store, config);
    create_or_update(client, &wanted, found.as_deref(), |copy| {
        let annotations_changed = set_annotations(copy, store, config);
        let spec = copy.spec.get_or_insert_default();
        let ranges = spec.cidrs.get_or_insert_default();
        let adds_range = wanted_ranges.starts_with(ranges) && wanted_ranges.len() > ranges.len();
        if adds_range {
            ranges.clone_from(&wanted_ranges);
        }
        adds_range || annotations_changed
    })
    .await
}

/// Fails if the primary IP families differ. Warns if the `wanted` ranges lack a `stored` one.
fn check_service_ranges(stored: &[String], wanted: &[String], config: &ServerConfig) -> Result<()> {
    if wanted.starts_with(stored) {
        return Ok(());
    }
    let is_primary_ipv6 = |ranges: &[String]| ranges[0].contains(':');
    anyhow::ensure!(
        is_primary_ipv6(stored) == is_primary_ipv6(wanted),
        "this cluster's service-cidr is {}, and its primary IP family cannot change: give every server the same cluster-cidr and service-cidr",
        stored.join(",")
    );
    let message = format!(
        "this server's service-cidr {} is not the cluster's, {}",
        config.cluster.service_cidr,
        stored.join(",")
    );
    let remedy = "give this server the cluster's service-cidr, and restart it";
    Warning::problem(message, remedy).until_restart();
    Ok(())
}

/// Sets the annotations that carry settings to the nodes. Returns whether that changed the object.
fn set_annotations(object: &mut ServiceCIDR, store: &Store, config: &ServerConfig) -> bool {
    let registry_changed = set_embedded_registry(object, config.cluster.embedded_registry);
    let encryption_changed = set_pod_encryption(object, config);
    let node_settings_changed = set_node_settings(object, store);
    registry_changed || encryption_changed || node_settings_changed
}

fn set_pod_encryption(object: &mut ServiceCIDR, config: &ServerConfig) -> bool {
    let Some(value) = config.pod_encryption() else {
        return false;
    };
    let annotations = object.metadata.annotations.get_or_insert_default();
    let key = caravel_net::node::POD_ENCRYPTION.to_owned();
    let previous = annotations.insert(key, value.clone());
    previous != Some(value)
}

/// Annotates the ServiceCIDR with the cluster's stored network settings. A node refreshes its own
/// settings when these annotations change. Returns whether that changed the object.
fn set_node_settings(object: &mut ServiceCIDR, store: &Store) -> bool {
    let Some(stored) = crate::config::settings::for_node(&store.snapshot(), None) else {
        return false;
    };
    let value =
        caravel_rpc::node_settings(&stored.cluster_cidr, &stored.service_cidr, &stored.domain);
    let annotations = object.metadata.annotations.get_or_insert_default();
    let before = annotations.clone();
    annotations.insert(caravel_rpc::NODE_SETTINGS.into(), value);
    annotations.insert(
        caravel_rpc::NODE_NETWORK.into(),
        stored.network.unwrap_or_default(),
    );
    *annotations != before
}

/// Publishes `embedded-registry` on the default ServiceCIDR, which every node watches. Returns
/// whether that changed the object.
fn set_embedded_registry(object: &mut ServiceCIDR, is_on: bool) -> bool {
    let key = caravel_net::node::EMBEDDED_REGISTRY;
    let annotations = &mut object.metadata.annotations;
    if is_on {
        let annotations = annotations.get_or_insert_default();
        let previous = annotations.insert(key.into(), "true".into());
        return previous.is_none();
    }
    let removed = annotations.as_mut().and_then(|all| all.remove(key));
    removed.is_some()
}

/// Creates the `local-path` StorageClass, as the default class unless the cluster already has a
/// default.
async fn local_path(client: &Internal, store: &Store) -> Result<()> {
    let mut has_default = false;
    for class in store.snapshot().all::<StorageClass>(None) {
        has_default |= is_default(&class?.metadata);
    }
    let becomes_default = !has_default;
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {
            "name": LOCAL_PATH_CLASS,
            "annotations": { "storageclass.kubernetes.io/is-default-class": becomes_default.to_string() },
        },
        "provisioner": LOCAL_PATH, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });
    ensure(client, "storage.k8s.io", "storageclasses", "", class).await
}

/// Lets nodes read the StorageClasses, to report the free space of each class's directory.
async fn let_nodes_read_storage_classes(client: &Internal) -> Result<()> {
    let (group, name) = ("rbac.authorization.k8s.io", "system:local-path-node");
    let rule = json!({"apiGroups": ["storage.k8s.io"], "resources": ["storageclasses"], "verbs": ["list", "watch"]});
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    ensure(client, group, "clusterroles", "", role).await?;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": name},
        "subjects": [{"apiGroup": group, "kind": "Group", "name": "system:nodes"}],
    });
    ensure(client, group, "clusterrolebindings", "", binding).await
}

/// Lets nodes read the `kube-dns` ConfigMap, which has the stub zones and fixed hosts of cluster DNS.
async fn let_nodes_read_dns_settings(client: &Internal) -> Result<()> {
    let (group, name) = ("rbac.authorization.k8s.io", "caravel:node-dns");
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["kube-dns"], "verbs": ["get", "list", "watch"]});
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    ensure(client, group, "roles", "kube-system", role).await?;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "Role", "name": name},
        "subjects": [{"apiGroup": group, "kind": "Group", "name": "system:nodes"}],
    });
    ensure(client, group, "rolebindings", "kube-system", binding).await
}

/// Warns, until the next restart, if the server's own address is in the pod or Service range.
fn warn_of_overlap(config: &ServerConfig) {
    static WARNED: PerHost<std::sync::Once> = PerHost::new(std::sync::Once::new);
    let mut ranges = config
        .cluster
        .cluster_cidr
        .iter()
        .chain(config.cluster.service_cidr.iter());
    let address = config.advertise;
    if let Some(range) = ranges.find(|range| range.contains(&address)) {
        let message = format!(
            "the cluster's range {range} overlaps the server's network: it contains {address}"
        );
        let remedy = "create the cluster with a cluster-cidr and a service-cidr that no network of yours uses";
        WARNED.call_once(|| Warning::problem(message, remedy).until_restart());
    }
}

/// The ConfigMap from which aggregated API servers learn to authenticate the front proxy and the user behind it.
fn extension_authentication(authority: &Authority) -> Value {
    json!({
        "metadata": { "name": "extension-apiserver-authentication" },
        "data": {
            "client-ca-file": authority.ca_pem(),
            "requestheader-client-ca-file": authority.cas().front_proxy.bundle(),
            "requestheader-allowed-names": r#"["front-proxy-client"]"#,
            "requestheader-username-headers": r#"["X-Remote-User"]"#,
            "requestheader-uid-headers": r#"["X-Remote-Uid"]"#,
            "requestheader-group-headers": r#"["X-Remote-Group"]"#,
            "requestheader-extra-headers-prefix": r#"["X-Remote-Extra-"]"#,
        },
    })
}

fn resource_type(group: &str, plural: &str) -> Result<&'static ResourceType> {
    caravel_api::kinds::by_resource(group, "v1", plural)
        .with_context(|| format!("{plural} is not a resource of this server"))
}

/// Whether a retry may succeed: there was no quorum, the server was busy, or another server wrote first.
pub(crate) fn is_temporary(error: &anyhow::Error) -> bool {
    error.downcast_ref::<NoQuorum>().is_some()
        || error
            .downcast_ref::<ApiError>()
            .is_some_and(|error| matches!(error.code, 409 | 429 | 503 | 504))
}

/// Creates an object unless it exists. `group` is empty for the core group, and `namespace` for a
/// cluster-scoped object.
pub(crate) async fn ensure(
    client: &Internal,
    group: &str,
    plural: &str,
    namespace: &str,
    object: Value,
) -> Result<()> {
    let name = object
        .pointer("/metadata/name")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    match client
        .create(resource_type(group, plural)?, namespace, object)
        .await
    {
        Ok(_) => Ok(()),
        Err(error) if error.is_already_exists() => Ok(()),
        Err(error) => Err(error).with_context(|| format!("create {plural} {name}")),
    }
}

/// Returns the `kubernetes` Service and the `kube-dns` Service.
fn services(config: &ServerConfig) -> (Value, Value) {
    let port = config.listen.port();
    let api = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "kubernetes", "labels": { "component": "apiserver", "provider": "kubernetes" } },
        "spec": {
            "type": "ClusterIP", "clusterIP": config.kubernetes_ip().to_string(), "sessionAffinity": "None",
            "ports": [{ "name": "https", "protocol": "TCP", "port": 443, "targetPort": port }],
        },
    });
    // Every node serves DNS on this Service's address itself, so queries need no endpoints. The
    // selector and the labels are for proxies and scrapers that expect CoreDNS's pods.
    let dns = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": "kube-dns",
            "labels": { "k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS" },
            "annotations": { "prometheus.io/scrape": "true", "prometheus.io/port": "9153" },
        },
        "spec": {
            "type": "ClusterIP", "clusterIP": config.dns_ip().to_string(), "selector": { "k8s-app": "kube-dns" },
            "ports": [
                { "name": "dns", "protocol": "UDP", "port": 53, "targetPort": 53 },
                { "name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": 53 },
                { "name": "metrics", "protocol": "TCP", "port": 9153, "targetPort": 9153 },
            ],
        },
    });
    (api, dns)
}

/// Creates upstream's default roles and bindings, and restores rules and subjects that were removed from them.
async fn default_policy(client: &Internal, store: &Store) -> Result<()> {
    let wanted = policy::bootstrap();
    for role in &wanted.cluster_roles {
        let found = store.snapshot().get::<ClusterRole>(&name_of(role))?;
        create_or_update(client, role, found.as_deref(), |copy| {
            add_rules(&mut copy.rules, &role.rules)
        })
        .await?;
    }
    for role in &wanted.roles {
        let found = store.snapshot().get::<Role>(&name_of(role))?;
        create_or_update(client, role, found.as_deref(), |copy| {
            add_rules(&mut copy.rules, &role.rules)
        })
        .await?;
    }
    for binding in &wanted.cluster_role_bindings {
        let found = store
            .snapshot()
            .get::<ClusterRoleBinding>(&name_of(binding))?;
        create_or_update(client, binding, found.as_deref(), |copy| {
            add_subjects(&mut copy.subjects, &binding.subjects)
        })
        .await?;
    }
    for binding in &wanted.role_bindings {
        let found = store.snapshot().get::<RoleBinding>(&name_of(binding))?;
        create_or_update(client, binding, found.as_deref(), |copy| {
            add_subjects(&mut copy.subjects, &binding.subjects)
        })
        .await?;
    }
    Ok(())
}

fn name_of<K: Kind>(object: &K) -> ObjectName {
    let meta = object.metadata();
    ObjectName::new(meta.namespace().to_owned(), meta.name().to_owned())
}

/// Creates `wanted` if `found` is `None`. Otherwise `change` edits a copy of `found`, and returns
/// whether it must be written. An object whose `autoupdate` annotation is "false" is left alone.
async fn create_or_update<K: Kind>(
    client: &Internal,
    wanted: &K,
    found: Option<&K>,
    change: impl FnOnce(&mut K) -> bool,
) -> Result<()> {
    let name = name_of(wanted);
    let resource_type = <K as Kind>::resource_type();
    let outcome: Result<_, ApiError> = match found {
        None => {
            client
                .create(
                    resource_type,
                    &name.namespace,
                    caravel_codec::to_value(wanted),
                )
                .await
        }
        Some(found) => {
            let is_opted_out = found
                .metadata()
                .annotations
                .as_ref()
                .and_then(|all| all.get(AUTOUPDATE))
                .is_some_and(|value| value == "false");
            if is_opted_out {
                return Ok(());
            }
            let mut copy = found.clone();
            let has_changed = change(&mut copy);
            if !has_changed {
                return Ok(());
            }
            client
                .update(
                    resource_type,
                    &name.namespace,
                    caravel_codec::to_value(&copy),
                )
                .await
        }
    };
    match outcome {
        Ok(_) => Ok(()),
        Err(error) if error.is_already_exists() => Ok(()),
        Err(error) => Err(error)
            .with_context(|| format!("reconcile the default {} {name}", resource_type.singular)),
    }
}

fn add_rules(found: &mut Option<Vec<PolicyRule>>, wanted: &Option<Vec<PolicyRule>>) -> bool {
    add_missing(found, wanted.as_deref().unwrap_or_default())
}

fn add_subjects(found: &mut Option<Vec<Subject>>, wanted: &Option<Vec<Subject>>) -> bool {
    add_missing(found, wanted.as_deref().unwrap_or_default())
}

/// Returns whether anything was added.
fn add_missing<T: PartialEq + Clone>(found: &mut Option<Vec<T>>, wanted: &[T]) -> bool {
    let missing: Vec<T> = wanted
        .iter()
        .filter(|item| !found.iter().flatten().any(|present| present == *item))
        .cloned()
        .collect();
    let any = !missing.is_empty();
    if any {
        found.get_or_insert_default().extend(missing);
    }
    any
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_the_leader_is_a_temporary_error() {
        let is_temporary_code = |code: u16| {
            let error: Result<(), ApiError> = Err(ApiError::new(code, "Reason", "message"));
            is_temporary(&error.context("create namespaces default").unwrap_err())
        };
        assert!(is_temporary_code(504) && is_temporary_code(503) && is_temporary_code(409));
        assert!(!is_temporary_code(422) && !is_temporary_code(403));
        assert!(is_temporary(&NoQuorum.into()));
        assert!(!is_temporary(&anyhow::anyhow!("another")));
    }

    #[test]
    fn only_what_is_missing_is_added() {
        let mut found = Some(vec![1, 2]);
        assert!(add_missing(&mut found, &[2, 3]));
        assert_eq!(found, Some(vec![1, 2, 3]));
        assert!(!add_missing(&mut found, &[1]));
    }
}
