//! Decides whether a Gateway or the Ingresses serve a host on ports 80 and 443, which they share
//! (ADR 81). [`SharedPorts::owner`] makes the decision.
//!
//! An Ingress, a Gateway or a route *claims* the hosts that it wants to serve. A *named* claim is
//! for a host or a wildcard. A *hostless* claim names no host, and so matches any. One claim gets
//! the whole host:
//!
//! 1. A named claim beats a hostless one: a route for `a.test` beats an Ingress without a host.
//! 2. Otherwise the lower [`Rank`] wins, which is usually the datastore revision at which the claim
//!    was made: a route from revision 5 beats an Ingress from revision 9.
//!
//! There are three exceptions:
//!
//! - A route for `a.test` beats an earlier Ingress for `*.test`, if that wildcard belongs to the
//!   route's namespace or is shared with it.
//! - A Gateway's or route's hostless claim from release 0.4.0 ([`FIRST`]) beats the named claims of
//!   other namespaces' Ingresses.
//! - A Gateway's or route's wildcard such as `*.com` ([`YIELDING`]) loses to every named claim of
//!   an Ingress, and to an earlier hostless one.
//!
//! Each Gateway and route has a ConfigMap, from which the proxies read it. Its claims are stored
//! there as a [`Record`].

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::hostname;
use imbl::{HashMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::table::Table;
use crate::tenancy::claims::Rank;

/// The data key of the [`Record`] in the ConfigMap of a Gateway or route. Proxies of release 0.4.0
/// ignore it.
pub const KEY: &str = "shared";
/// A Node lists this in its `declaredFeatures` if its proxy reads the records.
pub const NODE_FEATURE: &str = "SharedIngressPorts";
/// The revision of the claims that release 0.4.0 already served. It precedes all others, so that an
/// upgrade takes no host away from a Gateway.
pub const FIRST: u64 = 0;
/// Added to the revision of a wildcard that must not reserve its whole domain, such as `*.com`. The
/// claim then seems so recent that it loses to every Ingress that names a matching host.
pub const YIELDING: u64 = 1 << 63;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The shared ports of a Gateway, each with its node port.
    pub ports: BTreeMap<u16, u16>,
    /// Hostnames, each with the revision of its claim. The empty one stands for any host.
    pub hosts: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostClaim {
    /// When the claim was made. It may also be [`FIRST`], or have [`YIELDING`] added.
    pub revision: u64,
    /// The claiming object: its namespace, and its kind and name, such as `Gateway/public`.
    pub source: Arc<ObjectName>,
    /// Whether the claim names no host, and so matches any.
    pub is_hostless: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    Nobody,
    Ingress,
    Gateway(&'a HostClaim),
}

/// The records of all Gateways and routes. A clone shares its memory.
#[derive(Clone, Default)]
pub struct SharedPorts {
    /// Each record with its Gateway or route, by the name of its ConfigMap.
    records: HashMap<String, (Arc<ObjectName>, Arc<Record>)>,
    /// Each shared port, with its node port and its Gateway.
    ports: OrdSet<(u16, u16, Arc<ObjectName>)>,
    /// The claims by hostname. Wildcards are stored without their `*`.
    claims: HashMap<String, OrdSet<HostClaim>>,
}

impl SharedPorts {
    /// Decides who serves `host`, by the rules at the top of this file.
    pub fn owner(&self, ingresses: &Table, host: &str) -> Owner<'_> {
        let gateway_claim = self.earliest_named_claim(host);
        let Some(ingress_claim) = ingresses.host_claim(host) else {
            return self.owner_without_named_ingress_claim(ingresses, gateway_claim);
        };
        let owner = owner_of_earlier_claim(gateway_claim, Some(ingress_claim));
        if matches!(owner, Owner::Gateway(_)) {
            return owner;
        }
        // The Ingress has won by rank. Check the exception for a route under its wildcard.
        if let Some(claim) = self.route_under_ingress_wildcard(ingresses, host) {
            return Owner::Gateway(claim);
        }
        let (_, ingress_namespace) = ingress_claim;
        // Check the exception for a hostless claim from release 0.4.0.
        match self.earliest_hostless_claim() {
            Some(claim)
                if claim.revision == FIRST && claim.source.namespace != ingress_namespace =>
            {
                Owner::Gateway(claim)
            }
            _ => Owner::Ingress,
        }
    }

    /// Decides who serves a host that no Ingress names. `gateway_claim` is the earliest named claim
    /// of a Gateway or route.
    fn owner_without_named_ingress_claim<'a>(
        &'a self,
        ingresses: &Table,
        gateway_claim: Option<&'a HostClaim>,
    ) -> Owner<'a> {
        let hostless_ingress = ingresses.hostless_claim();
        let Some(claim) = gateway_claim else {
            return owner_of_earlier_claim(self.earliest_hostless_claim(), hostless_ingress);
        };
        match hostless_ingress {
            Some((rank, _)) if claim.yields_to_hostless(rank) => Owner::Ingress,
            _ => Owner::Gateway(claim),
        }
    }

    /// Returns a route's claim to `a.test` if the Ingresses have only `*.test`, and that wildcard
    /// belongs to the route's namespace or is shared with it.
    fn route_under_ingress_wildcard(&self, ingresses: &Table, host: &str) -> Option<&HostClaim> {
        let is_route = |claim: &&HostClaim| !claim.source.name.starts_with("Gateway/");
        let route = self.claims(host).find(is_route)?;
        ingresses
            .wildcard_admits(host, &route.source.namespace)
            .then_some(route)
    }

    fn earliest_named_claim(&self, host: &str) -> Option<&HostClaim> {
        let is_name = |name: &&str| !name.is_empty() && !hostname::is_address(name);
        // `candidates` yields the host, its wildcards, and the empty name of hostless claims.
        let names = hostname::candidates(host).filter(is_name);
        names
            .filter_map(|name| self.claims.get(name)?.get_min())
            .min()
    }

    fn earliest_hostless_claim(&self) -> Option<&HostClaim> {
        self.claims.get("")?.get_min()
    }

    /// Adds, replaces or removes the record of a ConfigMap. `new` also names the Gateway or route.
    pub fn set(&mut self, config_map: &str, new: Option<(ObjectName, Record)>) {
        if let Some((source, record)) = self.records.remove(config_map) {
            for (&port, &node_port) in &record.ports {
                self.ports.remove(&(port, node_port, source.clone()));
            }
            for (key, claim) in claims_of(&source, &record) {
                let claims = self.claims.entry(key.to_owned()).or_default();
                claims.remove(&claim);
                if claims.is_empty() {
                    self.claims.remove(key);
                }
            }
        }
        if let Some((source, record)) = new.filter(|(_, record)| *record != Record::default()) {
            let source = Arc::new(source);
            for (&port, &node_port) in &record.ports {
                self.ports.insert((port, node_port, source.clone()));
            }
            for (key, claim) in claims_of(&source, &record) {
                self.claims.entry(key.to_owned()).or_default().insert(claim);
            }
            let stored = (source, Arc::new(record));
            self.records.insert(config_map.to_owned(), stored);
        }
    }

    pub fn get(&self, config_map: &str) -> Option<&Record> {
        self.records.get(config_map).map(|(_, record)| &**record)
    }

    /// Whether there are no records. A Gateway that has port 80 or 443 to itself shares no port,
    /// but still has a record for its claims.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether a Gateway shares a port.
    pub fn is_in_use(&self) -> bool {
        !self.ports.is_empty()
    }

    /// The node port of the Gateway that shares `port`.
    pub fn node_port(&self, port: u16) -> Option<u16> {
        let mut ports = self.ports.iter();
        ports.find_map(|(shared, node_port, _)| (*shared == port).then_some(*node_port))
    }

    /// The claims to exactly this hostname, the earliest first.
    pub fn claims<'a>(&'a self, hostname: &str) -> impl Iterator<Item = &'a HostClaim> + use<'a> {
        let claims = self.claims.get(hostname.trim_start_matches('*'));
        claims.into_iter().flatten()
    }
}

impl HostClaim {
    /// Whether this is a [`YIELDING`] wildcard that was claimed after a hostless Ingress rule, and
    /// so loses to it.
    fn yields_to_hostless(&self, hostless_rank: Rank) -> bool {
        // This is `None` for a claim to which `YIELDING` was not added.
        let real_revision = self.revision.checked_sub(YIELDING);
        real_revision.is_some_and(|revision| hostless_rank < Rank::Revision(revision))
    }
}

/// The owner of the earlier claim. `ingress` is the rank and the namespace of the Ingress's claim.
///
/// - On a tie within one namespace, the Ingress wins. A route that replaces an Ingress inherits its
///   rank, and gets the host only once that Ingress is deleted.
/// - On a tie between namespaces, the Gateway wins. Its controller records the latest revision plus
///   one, so it made the claim before it saw an Ingress with that revision.
fn owner_of_earlier_claim<'a>(
    gateway: Option<&'a HostClaim>,
    ingress: Option<(Rank, &str)>,
) -> Owner<'a> {
    let Some((ingress_rank, ingress_namespace)) = ingress else {
        return gateway.map_or(Owner::Nobody, Owner::Gateway);
    };
    let gateway_wins = |claim: &&HostClaim| {
        let gateway_rank = Rank::Revision(claim.revision);
        let wins_tie = gateway_rank == ingress_rank && claim.source.namespace != ingress_namespace;
        gateway_rank < ingress_rank || wins_tie
    };
    gateway
        .filter(gateway_wins)
        .map_or(Owner::Ingress, Owner::Gateway)
}

/// The claims in a record, each with its key in `SharedPorts::claims`.
fn claims_of<'a>(
    source: &'a Arc<ObjectName>,
    record: &'a Record,
) -> impl Iterator<Item = (&'a str, HostClaim)> {
    record.hosts.iter().map(|(hostname, &revision)| {
        let claim = HostClaim {
            revision,
            source: source.clone(),
            is_hostless: hostname.is_empty(),
        };
        (hostname.trim_start_matches('*'), claim)
    })
}
