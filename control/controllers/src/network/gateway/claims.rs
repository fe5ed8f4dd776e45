//! Since when Gateways and routes name their hosts (ADR 61). An object's age cannot tell: a tenant can add a host to an old one.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::config::Config;
use caravel_net::balancer::{addresses, granted_ports};
use caravel_store::{Entry, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{ConfigMap, Service};

use super::configs::{Stored, recorded_claims};
use super::service;
use crate::cluster::Cluster;

/// A hostname, its revision, and the controller's key of the object that has it.
type Claim = (String, u64, ObjectName);

/// Each with the Gateways that serve it.
#[derive(Clone, Default)]
struct Claims(OrdMap<Claim, Arc<[ObjectName]>>);

fn claims(entry: &Arc<Entry>) -> Option<Vec<(Claim, Arc<[ObjectName]>)>> {
    let Stored { source, config, .. } = Stored::of(entry)?;
    let gateways: Arc<[ObjectName]> = match config? {
        Config::Gateway(gateway) => [gateway.name].into(),
        Config::Route(route) => route.parents.into_iter().map(|it| it.gateway).collect(),
    };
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

/// The revision of the first claim to a host, and the namespaces that have it: a route's, and those of its Gateways.
///
/// A wildcard counts unless it is for a whole top-level domain, or its Gateway has an address that no other namespace answers at.
pub fn first(cluster: &Cluster, host: &str) -> Option<(u64, Vec<String>)> {
    let claims = cluster.view::<Claims>();
    let may_share_address = |gateway: &ObjectName| {
        let service = cluster.get::<Service>(&service::name(gateway));
        let service = service.ok().flatten();
        service.is_none_or(|it| addresses(&it).next().is_none() || !granted_ports(&it).is_empty())
    };
    let first_of = |hostname: String| {
        let is_exact = hostname == host;
        let start: Claim = (hostname.clone(), 0, ObjectName::default());
        let from = claims.0.range(start..);
        from.take_while(|(claim, _)| claim.0 == hostname)
            .find(|(_, gateways)| is_exact || gateways.iter().any(may_share_address))
    };
    let suffixes = host.rmatch_indices('.').skip(1);
    let wildcards = suffixes.map(|(dot, _)| format!("*{}", &host[dot..]));
    let firsts = wildcards.chain([host.to_owned()]).filter_map(first_of);
    let ((_, revision, source), gateways) = firsts.min_by_key(|(claim, _)| claim.1)?;
    let owners = gateways.iter().chain([source]);
    Some((*revision, owners.map(|it| it.namespace.clone()).collect()))
}
