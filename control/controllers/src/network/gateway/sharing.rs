//! Computes the hosts that a Gateway or route *claims* on the nodes' ports 80 and 443, where it
//! competes with Ingresses. The earliest claim gets the whole host:
//!
//! ```text
//! revision 10   an Ingress in namespace a names shop.test
//! revision 20   an HTTPRoute in namespace b names shop.test
//!               -> the Ingress keeps the host, and the route gets the condition
//!                  caravel.io/HostConflict
//! ```
//!
//! Claims are ordered by their *rank*, and the lowest wins. The rank is usually the store's
//! revision when the claim was made (see `new_rank`).
//!
//! A Gateway has such a port either *exclusively*, or *shared* with the Ingresses. Claims are made
//! in both cases, because an exclusive port may become shared later.
//!
//! Each Gateway and route has a ConfigMap that the proxies read. A `Record` in it stores the claims
//! with their ranks, and a Gateway's shared ports. `SharedPortClaims` indexes all stored records.

use caravel_api::ObjectName;
use caravel_gateway::{config, hostname};
use caravel_ingress_rules::Rules;
use caravel_ingress_rules::claims::Rank;
use caravel_ingress_rules::shared_ports::{
    FIRST as FIRST_RANK, KEY as RECORD_KEY, Owner, Record, YIELDING,
};
use caravel_net::Port;
use caravel_store::{Index, Undecodable};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::Ingress;

use super::condition::{Condition, problem};
use super::object::{Kind, Object};
use super::service::GatewayService;
use super::{configs, spec};
use crate::cluster::Cluster;
use crate::network::ingress_routes::IngressRoutes;
use crate::network::shared_ports::SharedPortClaims;

/// The maximum number of claims of one object. A route may have 16 hostnames, and may inherit 64
/// more from each of two Gateways (on ports 80 and 443).
const MAX_HOSTNAMES: usize = 144;

/// Computes a Gateway's claims and its shared ports.
///
/// A listener claims its hostname only if that is exact. Otherwise its routes claim their own
/// hosts. But on a port that requires client certificates, every listener claims its hostname, so
/// that no Ingress can serve those hosts without the check.
pub fn of_gateway(
    cluster: &Cluster,
    service: &GatewayService<'_>,
    gateway: &config::Gateway,
) -> Record {
    let key = Kind::Gateway.key(&gateway.name);
    let (exclusive_or_shared, shared) =
        (service.exclusive_or_shared_ports(), service.shared_ports());
    let mut record = Record::default();
    for port in &gateway.ports {
        if shared.contains(&Port::tcp(port.port)) {
            // The node port tells the proxies which Gateway shares this port.
            record.ports.insert(port.port, port.node_port);
        }
        if exclusive_or_shared.contains(&Port::tcp(port.port)) {
            let hostnames = port.listeners.iter().map(|listener| &listener.hostname);
            let is_exact = |name: &str| !name.is_empty() && !name.starts_with('*');
            for name in hostnames.filter(|name| is_exact(name) || port.client_ca.is_some()) {
                add_claim(cluster, &key, name, service, &mut record);
            }
        }
    }
    record
}

/// Computes a route's claims. For each of the route's listeners on the nodes' port 80 or 443, the
/// route claims the more specific of its own hostname and the listener's:
///
/// ```text
/// listener    route       claim
/// *.test      shop.test   shop.test
/// shop.test   *.test      shop.test
/// shop.test   blog.test   none
/// ```
pub fn of_route(
    cluster: &Cluster,
    key: &ObjectName,
    route: &config::Route,
) -> Result<Record, Undecodable> {
    // An empty hostname matches every host.
    let any_host = [String::new()];
    let route_hosts = if route.hostnames.is_empty() {
        &any_host[..]
    } else {
        &route.hostnames[..]
    };
    let mut record = Record::default();
    // Each chunk has the route's listeners of one Gateway.
    for parents in route.parents.chunk_by(|one, other| one.uid == other.uid) {
        let name = &parents[0].gateway;
        let Some(gateway) = Object::<spec::Gateway>::get(cluster, Kind::Gateway, name) else {
            continue;
        };
        let service = GatewayService::observe(cluster, &gateway)?;
        let exclusive_or_shared = service.exclusive_or_shared_ports();
        let listeners = gateway.spec.listeners.iter().filter(|listener| {
            exclusive_or_shared.contains(&Port::tcp(listener.port))
                && parents
                    .iter()
                    .any(|parent| parent.listener == listener.name)
        });
        for listener in listeners {
            for route_host in route_hosts {
                if hostname::matches(&listener.hostname, route_host) {
                    add_claim(cluster, key, route_host, &service, &mut record);
                } else if hostname::matches(route_host, &listener.hostname) {
                    add_claim(cluster, key, &listener.hostname, &service, &mut record);
                }
            }
        }
    }
    Ok(record)
}

/// Restricts the claims of a route that is not accepted to the hosts that it already had.
pub fn retain_stored(cluster: &Cluster, key: &ObjectName, record: &mut Record) {
    let records = cluster.view::<SharedPortClaims>();
    let stored = records.0.get(&configs::config_map_name(key).name);
    record
        .hosts
        .retain(|name, _| stored.is_some_and(|stored| stored.hosts.contains_key(name)));
}

/// Returns a condition that lists the hostnames in `record` that were lost to Ingresses, or `None`
/// if there are none.
pub fn conflict(cluster: &Cluster, record: &Record) -> Option<Condition> {
    let is_lost = |name: &&String| {
        let (records, ingress_routes) = (
            cluster.view::<SharedPortClaims>(),
            cluster.view::<IngressRoutes>(),
        );
        records.0.owner(&ingress_routes.0, name) == Owner::Ingress
    };
    let lost = record.hosts.keys().filter(is_lost);
    let lost = Vec::from_iter(lost.map(|name| if name.is_empty() { "*" } else { name }));
    let why = format!(
        "an Ingress had these hosts first, and keeps them on shared ports until it is deleted: {}",
        lost.join(", ")
    );
    let cause = problem("ServedByIngress", why);
    (!lost.is_empty()).then(|| Condition::true_because("caravel.io/HostConflict", &cause))
}

/// Adds a claim for `host` to `record`. If the Gateway or route `key` already has a stored claim
/// for that host, the rank is kept.
fn add_claim(
    cluster: &Cluster,
    key: &ObjectName,
    host: &str,
    service: &GatewayService<'_>,
    record: &mut Record,
) {
    let is_valid = host.len() <= configs::MAX_HOSTNAME_LENGTH && !host.starts_with('.');
    if is_valid && record.hosts.len() < MAX_HOSTNAMES && !record.hosts.contains_key(host) {
        let records = cluster.view::<SharedPortClaims>();
        let stored = records.0.get(&configs::config_map_name(key).name);
        let stored_rank = stored.and_then(|stored| stored.hosts.get(host).copied());
        let rank = stored_rank.unwrap_or_else(|| new_rank(cluster, key, host, service));
        record.hosts.insert(host.to_owned(), rank);
    }
}

/// The rank of a new claim. If its namespace already has the host, the claim inherits the earlier
/// rank, so that a site can move from an Ingress or a route to another route.
fn new_rank(cluster: &Cluster, key: &ObjectName, host: &str, service: &GatewayService<'_>) -> u64 {
    let records = cluster.view::<SharedPortClaims>();
    let ingress_routes = cluster.view::<IngressRoutes>();
    let mut claims = records.0.claims(host);
    // The earliest claim to the host by a Gateway or route of the same namespace.
    let same_namespace_claim = claims.find(|claim| claim.source.namespace == key.namespace);
    let is_top_level = |suffix: &str| suffix.matches('.').count() < 2;
    let next_revision = cluster.revision().0 + 1;
    let wildcard_suffix = host.strip_prefix('*');
    let ingress_claim = ingress_routes.0.host_claim(host);
    let rank_by_itself = match (wildcard_suffix, ingress_claim) {
        // The Gateway has had the port to itself since release 0.4.0. It must not lose a host when
        // the port becomes shared, so the claim gets the best rank.
        _ if service.has_exclusive_port() && predates_records(cluster, key) => FIRST_RANK,
        // A wildcard must not reserve a top-level domain, as `*.com` would, or a domain that other
        // tenants use. `YIELDING` is a huge offset, which ranks the wildcard behind every Ingress
        // that names a matching host.
        (Some(suffix), _) if is_top_level(suffix) => YIELDING + next_revision,
        (Some(suffix), _) if is_used_by_other_namespace(cluster, suffix, &key.namespace) => {
            YIELDING + next_revision
        }
        // An Ingress of the same namespace has this host, so the claim inherits its rank.
        (None, Some((rank, owner))) if owner == key.namespace => match rank {
            Rank::Revision(revision) => revision,
            // An earlier release ranked this Ingress by its creation time, which precedes every
            // revision.
            Rank::Created(_) => FIRST_RANK,
        },
        // Any other claim ranks behind the existing ones, so it takes no host that another
        // namespace's Ingress serves.
        _ => next_revision,
    };
    // A claim stores its rank in the field `revision`.
    same_namespace_claim.map_or(rank_by_itself, |claim| claim.revision.min(rank_by_itself))
}

/// Whether release 0.4.0 wrote the object's ConfigMap, which then has no `Record`. In that release,
/// a Gateway could get the port only if no Ingress existed yet, so the claims of such an object
/// come first.
fn predates_records(cluster: &Cluster, key: &ObjectName) -> bool {
    let stored = cluster.get::<ConfigMap>(&configs::config_map_name(key));
    let Ok(Some(config_map)) = stored else {
        return false;
    };
    config_map
        .data
        .as_ref()
        .is_none_or(|data| !data.contains_key(RECORD_KEY))
}

/// Whether another namespace's Ingress has a host with this suffix. One tenant's wildcard must not
/// take such a domain from the other tenants.
fn is_used_by_other_namespace(cluster: &Cluster, suffix: &str, namespace: &str) -> bool {
    fn reversed(host: &str) -> String {
        host.chars().rev().collect()
    }
    // Reversing turns a suffix into a prefix, so the hosts below a domain form one index range.
    static BY_REVERSED_HOST: Index<Ingress> = Index::new(|ingress| {
        let rules = Rules::of(ingress);
        rules.iter().flat_map(Rules::hosts).map(reversed).collect()
    });
    let start = reversed(suffix);
    // `~` sorts after every character of a hostname.
    let end = format!("{start}~");
    let mut below = cluster.lookup_range(&BY_REVERSED_HOST, start.as_str()..end.as_str());
    below.any(|entry| entry.meta.namespace != namespace)
}
