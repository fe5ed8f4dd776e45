//! Creates the objects that `kubeadm join` reads, once there is a bootstrap token that
//! authenticates as a member of kubeadm's group (ADR 107). The objects are created in three steps:
//!
//! ```text
//! 1. the roles, their bindings, and the ConfigMap kubelet-config
//! 2. the ConfigMap kubeadm-config
//! 3. the ConfigMap cluster-info, with the API's address and the CA
//! ```
//!
//! `kubeadm-config` marks step 1 as done. While that ConfigMap exists, an administrator may change
//! or delete the objects of step 1, and they are not restored. `cluster-info` is kept up to date
//! while it has the label `app.kubernetes.io/managed-by: caravel`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use caravel_api::{Kind, ObjectMetaExt as _, ObjectName, release};
use caravel_auth::bootstrap_token::{KUBEADM_GROUP, KUBECONFIG_KEY, discovery_kubeconfig};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Secret};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::bootstrap_token::{cluster_info, cluster_info_if, of_token, tokens};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};
use crate::settings::Settings;

pub const CONTROLLER: Controller = Controller {
    name: "kubeadm-objects",
    // The controller acts as the API server. RBAC lets users grant only the permissions that they
    // have, and no controller's service account has the permissions in kubeadm's roles.
    identity: "system:apiserver",
    workers: 1,
    // The event handlers. They all enqueue the same key, the name of `cluster-info`.
    wakes: &[
        on::<Secret>(of_token),
        on::<Endpoints>(|changed| cluster_info_if(changed.name() == api_service())),
        on::<ConfigMap>(of_object),
        on::<ClusterRole>(of_object),
        on::<ClusterRoleBinding>(of_object),
        on::<Role>(of_object),
        on::<RoleBinding>(of_object),
    ],
    reconcile,
};

const KUBEADM_CONFIG: &str = "kubeadm-config";
const KUBELET_CONFIG: &str = "kubelet-config";
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "caravel";

fn api_service() -> ObjectName {
    ObjectName::new("default", "kubernetes")
}

/// Enqueues this controller's only key if the changed object is one that the controller creates.
fn of_object(changed: &Changed<'_>) -> Vec<ObjectName> {
    let name = changed.meta().name.as_str();
    let is_configuration = [KUBEADM_CONFIG, KUBELET_CONFIG].contains(&name);
    cluster_info_if(
        is_configuration || name.starts_with("kubeadm:") || changed.name() == cluster_info(),
    )
}

fn reconcile(
    cluster: &Cluster,
    info_name: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (settings, mut plan) = (context.settings, Plan::nothing());
    let Some(address) = api_address(cluster, settings)? else {
        return Ok(plan);
    };
    let has_kubeadm_token = tokens(cluster).iter().any(|token| {
        let user = token.user(context.now);
        user.is_some_and(|user| user.in_group(KUBEADM_GROUP))
    });
    let [kubeadm_config, kubelet_config] = configurations(settings, address);
    // While `kubeadm-config` is missing, one reconcile does either step 1 or, if nothing of step 1
    // is missing, step 2. Each created object triggers the next reconcile.
    if has_kubeadm_token && let Some(step_2) = create_if_missing(cluster, &kubeadm_config) {
        let step_1 = create_roles_and_kubelet_config(cluster, &kubelet_config);
        if step_1.is_empty() {
            plan.push(step_2);
        } else {
            // If one of these writes is refused, the others are still attempted.
            plan.isolate_each(step_1);
        }
        return Ok(plan);
    }
    // Step 3: create `cluster-info`, or update it if it has our label and is outdated.
    let text = discovery_kubeconfig(&address.to_string(), signing_ca(settings));
    let mut wanted = config_map(info_name, KUBECONFIG_KEY, text);
    match cluster.get::<ConfigMap>(info_name)? {
        None if has_kubeadm_token => {
            let label = (MANAGED_BY.to_owned(), MANAGER.to_owned());
            wanted.metadata.labels = Some([label].into());
            plan.push(Action::create(&wanted));
        }
        Some(old) if is_managed(&old) && kubeconfig(&old) != kubeconfig(&wanted) => {
            // `cluster-info` also holds a signature of the kubeconfig for each bootstrap token.
            // kubeadm fails on a wrong signature, but waits for a missing one. So the update drops
            // the old signatures, and another controller signs the new kubeconfig.
            wanted.metadata = old.metadata.clone();
            plan.push(Action::update(&wanted));
        }
        _ => {}
    }
    Ok(plan)
}

/// Returns the actions that create the missing objects of step 1.
fn create_roles_and_kubelet_config(cluster: &Cluster, kubelet_config: &ConfigMap) -> Vec<Action> {
    let policy = caravel_auth::policy::kubeadm::policy();
    let mut actions = Vec::from_iter(create_if_missing(cluster, kubelet_config));
    actions.extend(create_missing_rbac(cluster, policy.cluster_roles));
    actions.extend(create_missing_rbac(cluster, policy.cluster_role_bindings));
    actions.extend(create_missing_rbac(cluster, policy.roles));
    actions.extend(create_missing_rbac(cluster, policy.role_bindings));
    actions
}

/// The CA that signs new certificates, in PEM. During a CA rotation, `root_ca` also has the old CA,
/// which is left out so that a joining kubelet never trusts it.
fn signing_ca(settings: &Settings) -> &str {
    let mut cas = settings
        .root_ca
        .split_inclusive("-----END CERTIFICATE-----\n");
    cas.next().unwrap_or_default()
}

/// The API address that a joined kubelet will use permanently: the setting `api-address`, or else
/// the address of a live server.
fn api_address(cluster: &Cluster, settings: &Settings) -> Result<Option<SocketAddr>, Undecodable> {
    let endpoints = cluster.get::<Endpoints>(&api_service())?;
    Ok(endpoints.and_then(|endpoints| {
        let subset = endpoints.subsets.as_ref()?.first()?;
        let server: IpAddr = subset.addresses.as_ref()?.first()?.ip.parse().ok()?;
        let port = u16::try_from(subset.ports.as_ref()?.first()?.port).ok()?;
        Some(SocketAddr::new(
            settings.api_address.unwrap_or(server),
            port,
        ))
    }))
}

fn is_managed(info: &ConfigMap) -> bool {
    let labels = info.metadata.labels.as_ref();
    let manager = labels.and_then(|labels| labels.get(MANAGED_BY));
    manager.is_some_and(|manager| manager == MANAGER)
}

fn kubeconfig(info: &ConfigMap) -> Option<&String> {
    info.data.as_ref()?.get(KUBECONFIG_KEY)
}

/// Builds the ConfigMaps `kubeadm-config` and `kubelet-config`. They are minimal, because kubeadm
/// adds its defaults, such as the DNS server's address and the kubelet's authentication.
fn configurations(settings: &Settings, address: SocketAddr) -> [ConfigMap; 2] {
    let kubeadm = format!(
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\nkubernetesVersion: v{}.{}.0\ncontrolPlaneEndpoint: \"{address}\"\n\
         networking:\n  dnsDomain: \"{}\"\n  podSubnet: \"{}\"\n  serviceSubnet: \"{}\"\n",
        release::MAJOR,
        release::MINOR,
        settings.cluster_domain,
        settings.cluster_cidr,
        settings.service_cidr,
    );
    let kubelet = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nserverTLSBootstrap: true\n";
    let in_kube_system = |name: &str| ObjectName::new("kube-system", name);
    [
        config_map(
            &in_kube_system(KUBEADM_CONFIG),
            "ClusterConfiguration",
            kubeadm,
        ),
        config_map(
            &in_kube_system(KUBELET_CONFIG),
            "kubelet",
            kubelet.to_owned(),
        ),
    ]
}

fn config_map(name: &ObjectName, data_key: &str, text: String) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.name.clone()),
            namespace: Some(name.namespace.clone()),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([(data_key.to_owned(), text)])),
        ..ConfigMap::default()
    }
}

/// Returns the action that creates the object, unless an object of that name exists.
fn create_if_missing<K: Kind>(cluster: &Cluster, object: &K) -> Option<Action> {
    let metadata = object.metadata();
    let key = K::resource_type().key(metadata.namespace(), metadata.name());
    cluster
        .entry(&key)
        .is_none()
        .then(|| Action::create(object))
}

/// As [`create_if_missing`], for RBAC objects. It first removes the label and the annotation that
/// mark an object as part of the default RBAC policy.
fn create_missing_rbac<K: Kind>(cluster: &Cluster, objects: Vec<K>) -> Vec<Action> {
    let create_one = |mut object: K| {
        let metadata = object.metadata_mut();
        (metadata.labels, metadata.annotations) = (None, None);
        create_if_missing(cluster, &object)
    };
    objects.into_iter().filter_map(create_one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::bootstrap_token::tests::token;
    use crate::testing::plan;

    #[tokio::test]
    async fn access_is_granted_only_for_a_valid_token_and_only_once() {
        let servers =
            "{apiVersion: v1, kind: Endpoints, metadata: {namespace: default, name: kubernetes},
            subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 6443}]}]}";
        let config = "{apiVersion: v1, kind: ConfigMap, metadata: {namespace: kube-system, name: kubeadm-config}}";
        let info = |manager: &str| {
            format!(
                "{{apiVersion: v1, kind: ConfigMap, data: {{kubeconfig: outdated}},
                metadata: {{namespace: kube-public, name: cluster-info, labels: {{app.kubernetes.io/managed-by: {manager}}}}}}}"
            )
        };
        let existing_role = "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: 'kubeadm:get-nodes'}}";
        let no_expiration = "";
        let valid = || token(no_expiration);
        let expired = token("2026-01-01T00:00:00Z");
        // This token lacks the annotation `caravel.io/bootstrap-token-enabled`.
        let disabled = valid().replace("-enabled", "-other");
        // Each case has the existing objects, the expected number of writes, and the start of the
        // first write.
        for (mut objects, writes, first) in [
            (vec![], 0, ""),
            (vec![expired], 0, ""),
            (vec![disabled], 0, ""),
            // Step 1 creates `kubelet-config` and 11 RBAC objects, unless they exist.
            (vec![valid()], 12, "create configmap kube-system/kubelet"),
            (vec![valid(), existing_role.to_owned()], 11, "create"),
            // `kubeadm-config` exists, so only step 3 is left.
            (
                vec![valid(), config.to_owned()],
                1,
                "create configmap kube-public/",
            ),
            // An outdated `cluster-info` is updated even without a token, but only if it is ours.
            (vec![info("caravel")], 1, "update configmap kube-public/"),
            (vec![info("another")], 0, ""),
        ] {
            objects.push(servers.to_owned());
            let plan = plan(&CONTROLLER, "kube-public/cluster-info", &objects).await;
            assert_eq!(plan.lines().count(), writes, "{plan}");
            assert!(plan.starts_with(first), "{plan}");
        }
    }
}
