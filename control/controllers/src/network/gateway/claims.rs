//! Decides which Gateway or route owns a host, and so which namespaces may order an ACME
//! certificate for that host.
//!
//! A *claim* is a hostname that a Gateway or route names, with the revision at which it first did
//! so. The object's age would not do, because a tenant can add a host to an old object. Claims are
//! stored in the ConfigMap that the controller writes for each Gateway and route.
//!
//! A Gateway may serve on the same ports 80 and 443 as the Ingresses. A separate index,
//! `SharedPortClaims`, has the claims on these *shared ports*. [`serving_claim_on_shared_ports`]
//! judges those claims, and [`earliest_claim`] judges all others.

use std::sync::Arc;

use caravel_api::{Kind as _, ObjectName};
use caravel_gateway::config::Config;
use caravel_ingress_rules::Table;
use caravel_ingress_rules::shared_ports::Owner;
use caravel_net::balancer::{addresses, exclusive_ports};
use caravel_store::{Entry, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{ConfigMap, Service};

use super::configs::{StoredConfig, config_map_name, recorded_claims};
use super::object::Kind;
use super::service;
use crate::cluster::Cluster;
use crate::network::shared_ports::SharedPortClaims;

/// Claims sort by hostname, and then by revision.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    hostname: String,
    revision: u64,
    /// The claiming Gateway or route, named `KIND/NAME`.
    source: ObjectName,
}

/// All claims, each with the Gateways that serve its host. The store keeps this index up to date.
#[derive(Clone, Default)]
struct ClaimIndex(OrdMap<Claim, Arc<[ObjectName]>>);

/// Returns the revision of the earliest claim to `host`, and the namespaces that own the host:
/// those of the claiming object and of its Gateways.
///
/// A wildcard is a claim only if it could take other namespaces' traffic. For `www.shop.test`:
///
/// ```text
/// www.shop.test   counts
/// *.shop.test     counts, unless each of its Gateways has an address of its own
/// *.test          never counts, because it covers a whole top-level domain
/// ```
pub fn earliest_claim(cluster: &Cluster, host: &str) -> Option<(u64, Vec<String>)> {
    let claims = cluster.view::<ClaimIndex>();
    let shared_ports = cluster.view::<SharedPortClaims>();
    let is_eligible = |claim: &Claim, gateways: &[ObjectName]| {
        let is_wildcard = claim.hostname != host;
        // If all of the claim's Gateways use shared ports, leave the claim to
        // `serving_claim_on_shared_ports`. The exception is an exact hostname that is not claimed
        // on those ports, such as that of a listener on port 8443.
        if (is_wildcard || is_claimed_on_shared_ports(&shared_ports, claim))
            && gateways
                .iter()
                .all(|gateway| uses_shared_ports(&shared_ports, gateway))
        {
            return false;
        }
        // Otherwise an exact hostname counts, and a wildcard counts only on the nodes' addresses.
        !is_wildcard
            || gateways
                .iter()
                .any(|gateway| may_use_node_addresses(cluster, gateway))
    };
    let earliest_for_hostname = |hostname: String| {
        let start = Claim {
            hostname: hostname.clone(),
            revision: 0,
            source: ObjectName::default(),
        };
        claims
            .0
            .range(start..)
            .take_while(|(claim, _)| claim.hostname == hostname)
            .find(|(claim, gateways)| is_eligible(claim, gateways))
    };
    // `a.b.shop.test` gives `*.shop.test` and `*.b.shop.test`. `skip(1)` leaves out `*.test`.
    let dots = host.rmatch_indices('.').skip(1);
    let wildcards = dots.map(|(dot, _)| format!("*{}", &host[dot..]));
    let (claim, gateways) = wildcards
        .chain([host.to_owned()])
        .filter_map(earliest_for_hostname)
        .min_by_key(|(claim, _)| claim.revision)?;
    Some((claim.revision, namespaces_of(gateways, &claim.source)))
}

/// Returns the revision and the owning namespaces of the claim that receives the requests for
/// `host` on the shared ports. Returns `None` if an Ingress or nothing receives them.
pub fn serving_claim_on_shared_ports(
    cluster: &Cluster,
    ingresses: &Table,
    host: &str,
) -> Option<(u64, Vec<String>)> {
    let shared_ports = cluster.view::<SharedPortClaims>();
    let Owner::Gateway(claim) = shared_ports.0.owner(ingresses, host) else {
        return None;
    };
    let any_gateway_shares_ports = shared_ports.0.is_in_use();
    if !any_gateway_shares_ports {
        return None;
    }
    // A Gateway or route without hostnames receives the requests for any host, but must not own
    // them all. If an Ingress names the host, the claim does count. Otherwise that Ingress would
    // own a host whose requests it does not receive.
    if claim.is_hostless && ingresses.host_claim(host).is_none() {
        return None;
    }
    // Read the claiming object's Gateways from its ConfigMap.
    let name = config_map_name(&claim.source);
    let entry = cluster.entry(&ConfigMap::resource_type().key(&name.namespace, &name.name))?;
    let gateways = gateways_of(StoredConfig::of(&entry)?.config?);
    Some((claim.revision, namespaces_of(&gateways, &claim.source)))
}

/// Whether the claiming object also claims this hostname on the shared ports.
fn is_claimed_on_shared_ports(shared_ports: &SharedPortClaims, claim: &Claim) -> bool {
    let config_map = config_map_name(&claim.source);
    let record = shared_ports.0.get(&config_map.name);
    record.is_some_and(|record| record.hosts.contains_key(&claim.hostname))
}

fn uses_shared_ports(shared_ports: &SharedPortClaims, gateway: &ObjectName) -> bool {
    let config_map = config_map_name(&Kind::Gateway.key(gateway));
    let record = shared_ports.0.get(&config_map.name);
    record.is_some_and(|record| !record.ports.is_empty())
}

/// Whether the Gateway is, or may yet be, served on the nodes' addresses. It is false only if the
/// Gateway's Service has an address, and has no ports on the nodes' addresses.
fn may_use_node_addresses(cluster: &Cluster, gateway: &ObjectName) -> bool {
    let Ok(Some(service)) = cluster.get::<Service>(&service::name(gateway)) else {
        return true;
    };
    let has_address = addresses(&service).next().is_some();
    !has_address || !exclusive_ports(&service).is_empty()
}

fn namespaces_of(gateways: &[ObjectName], source: &ObjectName) -> Vec<String> {
    let objects = gateways.iter().chain([source]);
    objects.map(|object| object.namespace.clone()).collect()
}

impl View for ClaimIndex {
    type Kind = ConfigMap;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.0.extend(claims_in(entry).unwrap_or_default());
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        for (claim, _) in claims_in(entry).unwrap_or_default() {
            self.0.remove(&claim);
        }
    }
}

/// The claims in one ConfigMap, or `None` if it describes no Gateway and no attached route.
fn claims_in(entry: &Arc<Entry>) -> Option<Vec<(Claim, Arc<[ObjectName]>)>> {
    let StoredConfig { source, config, .. } = StoredConfig::of(entry)?;
    let gateways = gateways_of(config?);
    let hostnames = recorded_claims(entry.decode::<ConfigMap>().ok().as_deref());
    if gateways.is_empty() {
        return None;
    }
    let mut claims = Vec::new();
    for (hostname, revision) in hostnames {
        let claim = Claim {
            hostname,
            revision,
            source: source.clone(),
        };
        claims.push((claim, gateways.clone()));
    }
    Some(claims)
}

/// The Gateway itself, or the Gateways that a route is attached to.
fn gateways_of(config: Config) -> Arc<[ObjectName]> {
    match config {
        Config::Gateway(gateway) => [gateway.name].into(),
        Config::Route(route) => route
            .parents
            .into_iter()
            .map(|parent| parent.gateway)
            .collect(),
    }
}
