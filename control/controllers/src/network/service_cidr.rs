//! Marks a new ServiceCIDR as ready, and keeps its finalizer until no allocated IPAddress depends
//! on its range.
//!
//! Follows `pkg/controller/servicecidrs`. The allocator checks that an address's ServiceCIDR is not
//! being deleted, so no address can be allocated after this controller has found the range unused.

use std::net::IpAddr;

use caravel_api::{ObjectName, time};
use caravel_net::{Family, number};
use caravel_store::{Index, Undecodable};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan, name_of};

pub const CONTROLLER: Controller = Controller {
    name: "service-cidr",
    identity: "service-cidrs-controller",
    workers: 1,
    wakes: &[
        on::<ServiceCIDR>(all_cidrs),
        on::<IPAddress>(address_released),
    ],
    reconcile,
};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const IN_USE: &str = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";

/// Enqueues all ServiceCIDRs, since one may cover the addresses of another.
fn all_cidrs(changed: &Changed<'_>) -> Vec<ObjectName> {
    let cidrs = changed.cluster.list_small_kind::<ServiceCIDR>(None);
    cidrs.map(|cidr| name_of(&*cidr)).collect()
}

/// Enqueues the terminating ServiceCIDRs when an IPAddress is deleted, since they may have been
/// waiting for that address to be released.
fn address_released(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !changed.deleted {
        return Vec::new();
    }
    let cidrs = changed.cluster.list_small_kind::<ServiceCIDR>(None);
    let terminating = cidrs.filter(|cidr| cidr.metadata.deletion_timestamp.is_some());
    terminating.map(|cidr| name_of(&*cidr)).collect()
}

/// Indexes IPAddresses by the `sortable` form of their name, which is their address.
static BY_ADDRESS: Index<IPAddress> =
    Index::of_meta(|meta| Vec::from_iter(meta.name.parse().ok().map(sortable)));

/// Formats an address so that the texts sort in numerical order.
fn sortable(address: IpAddr) -> String {
    format!("{} {:032x}", Family::of(address), number(address))
}

fn networks(cidr: &ServiceCIDR) -> impl Iterator<Item = IpNet> + '_ {
    let texts = cidr
        .spec
        .iter()
        .flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| text.parse().ok())
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(cidr) = cluster.get::<ServiceCIDR>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut new = (*cidr).clone();
    let finalizers = new.metadata.finalizers.get_or_insert_default();
    let is_terminating = cidr.metadata.deletion_timestamp.is_some();
    if is_terminating && !is_needed(cluster, &cidr) {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        return Ok(Plan::of(vec![Action::update(&new)]));
    }
    if !is_terminating && !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
        return Ok(Plan::of(vec![Action::update(&new)]));
    }
    let (status, reason, message) = if is_terminating {
        ("False", "Terminating", IN_USE)
    } else {
        ("True", "", "Kubernetes Service CIDR is ready")
    };
    let conditions = new
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    if conditions
        .iter()
        .any(|known| known.type_ == "Ready" && known.status == status)
    {
        return Ok(Plan::nothing());
    }
    conditions.retain(|known| known.type_ != "Ready");
    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: time::time(context.now),
        observed_generation: None,
    });
    Ok(Plan::of(vec![Action::update_status(&new)]))
}

/// Whether the range has an allocated address that no other ServiceCIDR covers.
fn is_needed(cluster: &Cluster, terminating: &ServiceCIDR) -> bool {
    let mut others = Vec::new();
    for other in cluster.list_small_kind::<ServiceCIDR>(None) {
        if other.metadata.deletion_timestamp.is_none() {
            others.extend(networks(&other));
        }
    }
    networks(terminating).any(|network| {
        let first = sortable(network.network());
        // The range excludes its end, so append a character to include the last address.
        let after_last = sortable(network.broadcast()) + "0";
        cluster
            .lookup_range(&BY_ADDRESS, first.as_str()..after_last.as_str())
            .filter_map(|entry| entry.meta.name.parse::<IpAddr>().ok())
            .any(|address| !others.iter().any(|other| other.contains(&address)))
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn a_range_is_ready_and_is_removed_once_its_addresses_are_released() {
        // `ready` is the status of the condition `Ready`. Any status but "True" is not ready.
        let not_ready = "x";
        let cidr = |name: &str, net: &str, extra: &str, ready: &str| {
            format!(
                "{{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {{name: {name}, uid: {name}{extra}}}, spec: {{cidrs: [{net}]}}, status: {{conditions: [{{type: Ready, status: '{ready}', reason: '', message: '', lastTransitionTime: '2026-01-01T00:00:00Z'}}]}}}}"
            )
        };
        let finalizer = ", finalizers: [networking.k8s.io/service-cidr-finalizer]";
        let terminating_metadata =
            format!("{finalizer}, deletionTimestamp: '2026-01-01T00:00:00Z'");
        let address = "{apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 10.9.0.5, uid: i}, spec: {parentRef: {resource: services, name: s}}}".to_owned();
        for (label, objects, expected) in [
            (
                "new",
                vec![cidr("a", "10.9.0.0/24", "", not_ready)],
                "update servicecidr a\n",
            ),
            (
                "has the finalizer, but is not ready yet",
                vec![cidr("a", "10.9.0.0/24", finalizer, not_ready)],
                "status servicecidr a\n",
            ),
            (
                "ready",
                vec![cidr("a", "10.9.0.0/24", finalizer, "True")],
                "",
            ),
            (
                "terminating, with an allocated address",
                vec![
                    cidr("a", "10.9.0.0/24", &terminating_metadata, "True"),
                    address.clone(),
                ],
                "status servicecidr a\n",
            ),
            (
                "terminating, with no allocated address",
                vec![cidr("a", "10.9.0.0/24", &terminating_metadata, "False")],
                "update servicecidr a\n",
            ),
            (
                "terminating, and another ServiceCIDR covers the address",
                vec![
                    cidr("a", "10.9.0.0/24", &terminating_metadata, "True"),
                    cidr("b", "10.9.0.0/16", finalizer, "True"),
                    address,
                ],
                "update servicecidr a\n",
            ),
        ] {
            assert_eq!(
                plan(&super::CONTROLLER, "a", &objects).await,
                expected,
                "{label}"
            );
        }
    }
}
