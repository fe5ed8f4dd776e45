//! Computes the hosts that a Gateway or route asks for on the nodes' ports 80 and 443, which are
//! shared with Ingresses.
//!
//! Each such hostname is a *claim*. The earliest claim gets the whole host. Claims are ordered by
//! their *rank*, which is usually the store's revision when the claim was made (see `new_rank`).
//!
//! Each Gateway and route has a ConfigMap that the proxies read, and its claims are stored there as
//! a `Record`. `SharedPortClaims` indexes all stored claims.
//!
//! ```text
//! revision 10   an Ingress in namespace a names shop.test
//! revision 20   an HTTPRoute in namespace b names shop.test
//!               -> the Ingress keeps the host, and the route gets the condition
//!                  caravel.io/HostConflict
//! ```

use caravel_api::ObjectName;
use caravel_gateway::{config, hostname};
use caravel_ingress_rules::Rules;
use caravel_ingress_rules::claims::Rank;
use caravel_ingress_rules::shared_ports::{FIRST, KEY, Owner, Record, YIELDING};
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
    // `held` has those of the nodes' ports 80 and 443 that the Gateway's Service uses. `shared` has
    // the ones that it shares with Ingresses.
    let (held, shared) = (service.held_ports(), service.shared_ports());
    let mut record = Record::default();
    for port in &gateway.ports {
        if shared.contains(&Port::tcp(port.port)) {
            record.ports.insert(port.port, port.node_port);
        }
        if held.contains(&Port::tcp(port.port)) {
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
        let held = service.held_ports();
        let listeners = gateway.spec.listeners.iter().filter(|listener| {
            held.contains(&Port::tcp(listener.port))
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
    let stored = records.0.get(&configs::name_of(key).name);
    record
        .hosts
        .retain(|name, _| stored.is_some_and(|stored| stored.hosts.contains_key(name)));
}

/// Adds a claim for the hostname `name` to `record`. If the object `key` already has a stored claim
/// for that hostname, the rank is kept.
fn add_claim(
    cluster: &Cluster,
    key: &ObjectName,
    name: &str,
    service: &GatewayService<'_>,
    record: &mut Record,
) {
    let is_valid = name.len() <= configs::MAX_HOSTNAME_LENGTH && !name.starts_with('.');
    if is_valid && record.hosts.len() < MAX_HOSTNAMES && !record.hosts.contains_key(name) {
        let records = cluster.view::<SharedPortClaims>();
        let stored = records.0.get(&configs::name_of(key).name);
        let kept = stored.and_then(|stored| stored.hosts.get(name).copied());
        let rank = kept.unwrap_or_else(|| new_rank(cluster, key, name, service));
        record.hosts.insert(name.to_owned(), rank);
    }
}

/// The rank of a new claim. If its namespace already has the host, the claim inherits the earlier
/// rank, so that a site can move from an Ingress or a route to another route. The claim never takes
/// a host that another namespace's Ingress serves.
fn new_rank(cluster: &Cluster, key: &ObjectName, name: &str, service: &GatewayService<'_>) -> u64 {
    let records = cluster.view::<SharedPortClaims>();
    let ingress_routes = cluster.view::<IngressRoutes>();
    let mut claims = records.0.claims(name);
    // This is the earliest claim to the hostname by a Gateway or route of the same namespace. Its
    // field `revision` holds its rank.
    let same_namespace_claim = claims.find(|claim| claim.source.namespace == key.namespace);
    let is_top_level = |suffix: &str| suffix.matches('.').count() < 2;
    let next_revision = cluster.revision().0 + 1;
    let wildcard_suffix = name.strip_prefix('*');
    let ingress_claim = ingress_routes.0.host_claim(name);
    let own_rank = match (wildcard_suffix, ingress_claim) {
        // The Gateway has had the port to itself since release 0.4.0. It must not lose a host when
        // the port becomes shared, so the claim gets the best rank.
        _ if service.has_port_alone() && predates_records(cluster, key) => FIRST,
        // A wildcard must not reserve a top-level domain, as `*.com` would, or a domain that other
        // tenants use. `YIELDING` is a huge offset, which ranks the wildcard behind every Ingress
        // that names a matching host.
        (Some(suffix), _) if is_top_level(suffix) => YIELDING + next_revision,
        (Some(suffix), _) if is_shared_domain(cluster, suffix, &key.namespace) => {
            YIELDING + next_revision
        }
        // An Ingress of the same namespace has this host, so the claim inherits its rank.
        (None, Some((rank, owner))) if owner == key.namespace => match rank {
            Rank::Revision(revision) => revision,
            // An earlier release ranked this Ingress by its creation time, which precedes every
            // revision.
            Rank::Created(_) => FIRST,
        },
        _ => next_revision,
    };
    same_namespace_claim.map_or(own_rank, |claim| claim.revision.min(own_rank))
}

/// Whether release 0.4.0 wrote the object's ConfigMap, which then has no `Record`. In that release,
/// a Gateway could get the port only if no Ingress existed yet, so the claims of such an object
/// come first.
fn predates_records(cluster: &Cluster, key: &ObjectName) -> bool {
    let stored = cluster.get::<ConfigMap>(&configs::name_of(key));
    let Ok(Some(config_map)) = stored else {
        return false;
    };
    config_map
        .data
        .as_ref()
        .is_none_or(|data| !data.contains_key(KEY))
}

/// Whether another namespace's Ingress has a host with this suffix. One tenant's wildcard must not
/// take such a domain from the other tenants.
fn is_shared_domain(cluster: &Cluster, suffix: &str, namespace: &str) -> bool {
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
