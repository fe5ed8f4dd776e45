//! Publishes the cluster's CA as the ConfigMap `kube-root-ca.crt` in each namespace, and reverts
//! changes to it.
//!
//! Follows `pkg/controller/certificates/rootcacertpublisher`.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::namespaces::is_active;

pub const CONTROLLER: Controller = Controller {
    name: "root-ca",
    identity: "root-ca-cert-publisher",
    workers: 2,
    wakes: &[on::<Namespace>(itself), on::<ConfigMap>(changed_copy)],
    reconcile,
};

const NAME: &str = "kube-root-ca.crt";
const ANNOTATION: &str = "kubernetes.io/description";
const DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.";

/// Enqueues the namespace whose `kube-root-ca.crt` has changed.
fn changed_copy(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.meta().name == NAME {
        vec![ObjectName::cluster(changed.meta().namespace.clone())]
    } else {
        Vec::new()
    }
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    if context.settings.root_ca.is_empty() || !is_active(cluster, &key.name) {
        return Ok(Plan::nothing());
    }
    let old = cluster.get::<ConfigMap>(&ObjectName::new(key.name.clone(), NAME))?;
    let mut new = old.as_deref().cloned().unwrap_or_else(|| ConfigMap {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            namespace: Some(key.name.clone()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    });
    new.metadata
        .annotations
        .get_or_insert_default()
        .insert(ANNOTATION.to_owned(), DESCRIPTION.to_owned());
    new.data = Some(BTreeMap::from([(
        "ca.crt".to_owned(),
        context.settings.root_ca.clone(),
    )]));
    Ok(match old {
        None => Plan::of(vec![Action::create(&new)]),
        Some(old) if *old != new => Plan::of(vec![Action::update(&new)]),
        Some(_) => Plan::nothing(),
    })
}
