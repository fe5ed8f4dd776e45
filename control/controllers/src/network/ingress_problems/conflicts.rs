//! Finds the Ingresses that compete for a host, a path or a host's certificate, without building the whole routing table.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use caravel_api::{Meta, ObjectName};
use caravel_ingress_rules::{Claim, Table};
use caravel_store::{Entry, Index};
use k8s_openapi::api::networking::v1::Ingress;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::query::summary::versions;

/// A term is a claim's hash followed by the Ingress's [`seniority`], so the winner of each claim comes first.
static BY_CLAIM: Index<Ingress> = Index::of_entry(|entry| {
    let claims = entry.decode().map(|ingress| claims(&ingress));
    let seniority = seniority(&entry.meta);
    let term = |claim: HashedClaim| format!("{:016x} {seniority}", claim.hash);
    claims.into_iter().flatten().map(term).collect()
});

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HashedClaim {
    hash: u64,
    is_host: bool,
}

fn claims(ingress: &Ingress) -> BTreeSet<HashedClaim> {
    let hashed = |claim: Claim<'_>| {
        // Everything on a named host belongs to one namespace, so only that namespace competes for it.
        let scope = match claim {
            Claim::Host(_) => None,
            Claim::ExactPath(host, _) | Claim::PathPrefix(host, _) | Claim::Certificate(host) => {
                ingress
                    .metadata
                    .namespace
                    .as_ref()
                    .filter(|_| !host.is_empty())
            }
        };
        let mut hasher = DefaultHasher::new();
        (claim, scope).hash(&mut hasher);
        HashedClaim {
            hash: hasher.finish(),
            is_host: matches!(claim, Claim::Host(_)),
        }
    };
    Table::build([ingress]).claims().map(hashed).collect()
}

/// Sorts as the routing table does: by age, namespace and name.
fn seniority(meta: &Meta) -> String {
    let created = meta.created.map_or(0, |time| time.as_second());
    format!("{created:012} {} {}", meta.namespace, meta.name)
}

/// The oldest first.
fn claimants(cluster: &Cluster, claim: HashedClaim) -> impl Iterator<Item = &Arc<Entry>> {
    let start = format!("{:016x} ", claim.hash);
    let end = format!("{:016x}!", claim.hash);
    cluster.lookup_range(&BY_CLAIM, start.as_str()..end.as_str())
}

/// The other Ingresses that win something that this one claims.
pub(super) fn winners(
    cluster: &Cluster,
    name: &ObjectName,
    ingress: &Ingress,
) -> Vec<Arc<Ingress>> {
    let mut seen = BTreeSet::from([name.clone()]);
    claims(ingress)
        .into_iter()
        .filter_map(|claim| claimants(cluster, claim).next())
        .filter(|entry| seen.insert(entry.key.object()))
        .filter_map(|entry| entry.decode().ok())
        .collect()
}

/// The other Ingresses that win or lose something by this change.
pub(super) fn affected(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = versions(changed)
        .map(|ingress| ingress.map_or_else(BTreeSet::new, |ingress| claims(&ingress)));
    let mut affected = Vec::new();
    for claim in before.symmetric_difference(&after) {
        let mut others =
            claimants(changed.cluster, *claim).filter(|entry| entry.key != changed.entry.key);
        let is_younger = |other: &&Arc<Entry>| seniority(&other.meta) > seniority(changed.meta());
        let Some(next) = others.next().filter(is_younger) else {
            continue;
        };
        if !claim.is_host {
            affected.push(next.key.object());
        } else if next.meta.namespace != changed.meta().namespace {
            affected.push(next.key.object());
            affected.extend(others.map(|entry| entry.key.object()));
        }
    }
    affected
}
