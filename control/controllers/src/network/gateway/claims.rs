//! Finds the Gateway or route that first named a host. That object determines which namespaces may
//! order an ACME certificate for the host.
//!
//! Each Gateway and route is *published* to the nodes' proxies in a ConfigMap. A *claim* is a
//! hostname, with the revision at which that ConfigMap first listed the hostname. The object's age
//! cannot be used instead, because a tenant can add a host to an old object.
//!
//! A Gateway can *share* the nodes' ports 80 and 443 with the Ingresses. A second list of claims,
//! the `SharedPortClaims`, decides who serves a host on those ports.

use std::sync::Arc;

use caravel_api::{Kind as _, ObjectName};
use caravel_gateway::config::Config;
use caravel_ingress_rules::Table;
use caravel_ingress_rules::shared_ports::Owner;
use caravel_net::balancer::{addresses, granted_ports};
use caravel_store::{Entry, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{ConfigMap, Service};

use super::configs::{StoredConfig, name_of, recorded_claims};
use super::object::Kind;
use super::service;
use crate::cluster::Cluster;
use crate::network::shared_ports::SharedPortClaims;

/// A hostname, the revision at which it was claimed, and the claiming object, named `KIND/NAME`.
type Claim = (String, u64, ObjectName);

/// All claims, each with the Gateways that serve its host. The store keeps this index up to date.
#[derive(Clone, Default)]
struct Claims(OrdMap<Claim, Arc<[ObjectName]>>);

fn gateways(config: Config) -> Arc<[ObjectName]> {
    match config {
        Config::Gateway(gateway) => [gateway.name].into(),
        Config::Route(route) => route
            .parents
            .into_iter()
            .map(|parent| parent.gateway)
            .collect(),
    }
}

fn claims(entry: &Arc<Entry>) -> Option<Vec<(Claim, Arc<[ObjectName]>)>> {
    let StoredConfig { source, config, .. } = StoredConfig::of(entry)?;
    let gateways = gateways(config?);
    let recorded = recorded_claims(entry.decode::<ConfigMap>().ok().as_deref());
    let claim = |(hostname, revision)| ((hostname, revision, source.clone()), gateways.clone());
    (!gateways.is_empty()).then(|| recorded.into_iter().map(claim).collect())
}

impl View for Claims {
    type Kind = ConfigMap;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.0.extend(claims(entry).unwrap_or_default());
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        for (claim, _) in claims(entry).unwrap_or_default() {
            self.0.remove(&claim);
        }
    }
}

/// The revision of the first claim to a host, and the namespaces of the claiming object and of its
/// Gateways.
///
/// A matching wildcard counts as a claim too, with two exceptions. One is a wildcard for a whole
/// top-level domain. The other is a wildcard whose Gateways all have addresses of their own,
/// because such a wildcard takes no traffic from other namespaces.
pub fn first(cluster: &Cluster, host: &str) -> Option<(u64, Vec<String>)> {
    let claims = cluster.view::<Claims>();
    // A Gateway may share an address if its Service has none yet, or if that Service has been
    // granted ports on the nodes' own addresses.
    let may_share_address = |gateway: &ObjectName| {
        let service = cluster.get::<Service>(&service::name(gateway));
        let service = service.ok().flatten();
        service.is_none_or(|service| {
            addresses(&service).next().is_none() || !granted_ports(&service).is_empty()
        })
    };
    let records = cluster.view::<SharedPortClaims>();
    let shares_ports = |gateway: &ObjectName| {
        let record = records.0.get(&name_of(&Kind::Gateway.key(gateway)).name);
        record.is_some_and(|record| !record.ports.is_empty())
    };
    // Skip a claim that is a wildcard or is in the `SharedPortClaims`, if all its Gateways use
    // shared ports. For such a claim, `on_shared_ports` decides, according to who actually serves
    // the host.
    let is_superseded = |(hostname, _, source): &Claim, gateways: &[ObjectName]| {
        let record = records.0.get(&name_of(source).name);
        let is_recorded = record.is_some_and(|record| record.hosts.contains_key(hostname));
        (is_recorded || hostname != host) && gateways.iter().all(shares_ports)
    };
    let first_of = |hostname: String| {
        let is_exact = hostname == host;
        let start: Claim = (hostname.clone(), 0, ObjectName::default());
        let from = claims.0.range(start..);
        from.take_while(|(claim, _)| claim.0 == hostname)
            .filter(|(claim, gateways)| !is_superseded(claim, gateways))
            .find(|(_, gateways)| is_exact || gateways.iter().any(may_share_address))
    };
    let suffixes = host.rmatch_indices('.').skip(1);
    let wildcards = suffixes.map(|(dot, _)| format!("*{}", &host[dot..]));
    let firsts = wildcards.chain([host.to_owned()]).filter_map(first_of);
    let ((_, revision, source), gateways) = firsts.min_by_key(|(claim, _)| claim.1)?;
    let owners = gateways.iter().chain([source]);
    Some((
        *revision,
        owners.map(|owner| owner.namespace.clone()).collect(),
    ))
}

/// As [`first`], for the claim by which a Gateway serves the host on the ports that it shares with Ingresses.
pub fn on_shared_ports(
    cluster: &Cluster,
    ingresses: &Table,
    host: &str,
) -> Option<(u64, Vec<String>)> {
    let records = cluster.view::<SharedPortClaims>();
    // A Gateway's claim that names no host matches every host. Such a claim counts only if an
    // Ingress claims this host too. `is_in_use` means that some Gateway shares a port.
    let is_contested = ingresses.host_claim(host).is_some();
    let claim = match records.0.owner(ingresses, host) {
        Owner::Gateway(claim) if records.0.is_in_use() && (!claim.is_hostless || is_contested) => {
            claim
        }
        _ => return None,
    };
    let name = name_of(&claim.source);
    let entry = cluster.entry(&ConfigMap::resource_type().key(&name.namespace, &name.name))?;
    let gateways = gateways(StoredConfig::of(&entry)?.config?);
    let owners = gateways.iter().chain([&*claim.source]);
    Some((
        claim.revision,
        owners.map(|owner| owner.namespace.clone()).collect(),
    ))
}
