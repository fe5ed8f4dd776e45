//! Writes the ConfigMaps from which the nodes' proxies read Gateways and routes, and keeps totals
//! over those ConfigMaps, such as the routes that are attached to each listener.
//!
//! A *config* is the resolved form of one Gateway or route, and is *published* by writing it into
//! its ConfigMap. A parameter `key` names the Gateway or route, as in `shop/HTTPRoute/web`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{ObjectName, Revision, names};
use caravel_gateway::budget::{self, BUDGET, CLOSED_BUDGET, MAX_JSON};
use caravel_gateway::config::{self, Config};
use caravel_ingress_rules::gateways::{self, LABEL, NAMESPACE, SECRETS, SOURCE};
use caravel_ingress_rules::shared_ports::{self, Record};
use caravel_store::{Entry, Undecodable, View};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::ConfigMap;
use sha2::{Digest as _, Sha256};

use super::condition::{Problem, problem};
use crate::cluster::Cluster;
use crate::engine::writes::action::Action;

/// The ConfigMap field whose JSON maps each hostname to the revision at which it was first
/// published. The earliest such claim decides who may order a certificate for the host.
const CLAIMS: &str = "claims";
/// The maximum number of hostnames of one object, as in upstream's CRDs. It is enforced again here,
/// so that a looser CRD cannot overfill the ConfigMap.
const MAX_HOSTNAMES: usize = 64;
pub const MAX_HOSTNAME_LENGTH: usize = 253;
/// The requeue interval of a Gateway or route that is not accepted, or whose host belongs to
/// someone else. No event signals that budget is free again, or that an Ingress's wildcard has
/// released the host.
pub const RETRY_SECONDS: i64 = 30;

/// A parsed ConfigMap. `source` is the key of its Gateway or route, and `config` is `None` if it cannot be parsed.
pub struct StoredConfig {
    pub source: ObjectName,
    pub config: Option<Config>,
    /// An estimate of the config's memory in a proxy.
    cost: usize,
}

/// Identifies a budget, which limits the total cost of a namespace's configs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct BudgetKey {
    namespace: String,
    /// A *closed* route is published in place of a route that is not accepted. It fails the
    /// requests for some of that route's paths, so that they do not reach a broader rule. Closed
    /// routes have a separate budget.
    is_for_closed_routes: bool,
}

impl StoredConfig {
    /// The budget that this config is charged to.
    fn budget_key(&self) -> BudgetKey {
        BudgetKey {
            namespace: self.source.namespace.clone(),
            is_for_closed_routes: self.config.as_ref().is_some_and(Config::is_closed),
        }
    }

    pub fn of(entry: &Arc<Entry>) -> Option<Self> {
        if !gateways::is_config(&entry.meta) {
            return None;
        }
        let object = entry.decode::<ConfigMap>().ok()?;
        let data = object.data.as_ref()?;
        let source = gateways::source(data)?;
        let json = data.get(config::KEY).map_or("", String::as_str);
        let config = serde_json::from_str(json).ok();
        Some(Self {
            source,
            cost: config
                .as_ref()
                .map_or(0, |config| budget::cost(config, json.len())),
            config,
        })
    }
}

/// Totals over all published configs. The store updates them whenever a ConfigMap changes.
#[derive(Clone, Default)]
pub struct PublishedConfigs {
    /// The used part of each budget.
    costs: OrdMap<BudgetKey, usize>,
    /// The number of attached routes, by a Gateway's UID and the name of its listener.
    attached: OrdMap<(String, String), usize>,
    /// The number of routes, by a backend Service and the Gateway through which they reach it.
    routes_to_service: OrdMap<(ObjectName, ObjectName), usize>,
    /// The published Gateways. Each count is 1.
    gateways: OrdMap<ObjectName, usize>,
}

/// Adds `step` to the sum for `key`, and removes a sum that reaches zero.
fn add_to_sum<K: Ord + Clone>(sums: &mut OrdMap<K, usize>, key: K, step: isize) {
    match sums.get(&key).unwrap_or(&0).saturating_add_signed(step) {
        0 => sums.remove(&key),
        sum => sums.insert(key, sum),
    };
}

impl PublishedConfigs {
    /// Adds a ConfigMap to the totals if `sign` is 1, and subtracts it if `sign` is -1.
    fn update_totals(&mut self, entry: &Arc<Entry>, sign: isize) {
        let Some(stored) = StoredConfig::of(entry) else {
            return;
        };
        add_to_sum(
            &mut self.costs,
            stored.budget_key(),
            sign * stored.cost.cast_signed(),
        );
        match stored.config {
            Some(Config::Gateway(gateway)) => add_to_sum(&mut self.gateways, gateway.name, sign),
            // A closed route only fails requests, so it counts only toward its budget.
            Some(Config::Route(route)) if route.is_closed => {}
            Some(Config::Route(route)) => {
                let parents = route.parents.iter().map(|parent| &parent.gateway);
                for gateway in BTreeSet::from_iter(parents) {
                    for service in &route.services {
                        add_to_sum(
                            &mut self.routes_to_service,
                            (service.name.clone(), gateway.clone()),
                            sign,
                        );
                    }
                }
                for parent in route.parents {
                    add_to_sum(&mut self.attached, (parent.uid, parent.listener), sign);
                }
            }
            None => {}
        }
    }

    pub fn attached(&self, uid: &str, listener: &str) -> usize {
        let key = (uid.to_owned(), listener.to_owned());
        self.attached.get(&key).copied().unwrap_or(0)
    }

    /// The Gateways that route to a Service.
    pub fn gateways_to<'a>(
        &'a self,
        service: &'a ObjectName,
    ) -> impl Iterator<Item = &'a ObjectName> {
        let from = self
            .routes_to_service
            .range((service.clone(), ObjectName::default())..);
        let own = from.take_while(move |((backend, _), _)| backend == service);
        own.map(|((_, gateway), _)| gateway)
    }

    /// The Gateways that are published, and so served by the proxies.
    pub fn gateways(&self) -> impl Iterator<Item = &ObjectName> {
        self.gateways.keys()
    }
}

impl View for PublishedConfigs {
    type Kind = ConfigMap;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.update_totals(entry, 1);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.update_totals(entry, -1);
    }
}

/// A digest that is short enough for any name, and long enough that no tenant can find a collision.
pub fn digest(text: &str) -> String {
    let bytes = Sha256::digest(text);
    bytes[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// The name of the ConfigMap for a key: `shop/HTTPRoute/web` gives `httproute.shop.web`.
pub fn config_map_name(key: &ObjectName) -> ObjectName {
    let (kind, name) = key.name.split_once('/').unwrap_or_default();
    let prefix = format!("{}.{}", kind.to_ascii_lowercase(), key.namespace);
    let readable = format!("{prefix}.{name}");
    // `dns_subdomain` lists why a name is invalid. If it is, use a digest of the object's name.
    if names::dns_subdomain(&readable).is_empty() {
        ObjectName::new(NAMESPACE, readable)
    } else {
        ObjectName::new(NAMESPACE, format!("{prefix}.{}", digest(name)))
    }
}

/// Checks that a config may be published.
///
/// # Errors
/// The config is too large, or would exceed its namespace's budget.
pub fn admit(cluster: &Cluster, key: &ObjectName, config: &Config) -> Result<(), Problem> {
    let json_len = serde_json::to_string(config).unwrap_or_default().len();
    let name = config_map_name(key);
    let entry = cluster
        .entry(&<ConfigMap as caravel_api::Kind>::resource_type().key(NAMESPACE, &name.name));
    let budget_key = BudgetKey {
        namespace: key.namespace.clone(),
        is_for_closed_routes: config.is_closed(),
    };
    let limit = if config.is_closed() {
        CLOSED_BUDGET
    } else {
        BUDGET
    };
    let stored = entry.as_ref().and_then(StoredConfig::of);
    // The new config replaces the stored one, so the stored one's cost does not count as used.
    let replaced_cost = stored
        .filter(|stored| stored.budget_key() == budget_key)
        .map_or(0, |stored| stored.cost);
    let used = cluster
        .view::<PublishedConfigs>()
        .costs
        .get(&budget_key)
        .copied();
    let cost_of_others = used.unwrap_or(0).saturating_sub(replaced_cost);
    if budget::size(config, json_len) > MAX_JSON {
        Err(problem(
            "BudgetExceeded",
            "it is too large with its CA certificates: split it",
        ))
    } else if cost_of_others + budget::cost(config, json_len) > limit {
        let why = "the Gateways and routes of this namespace exceed its budget: remove some, or move them to another namespace";
        Err(problem("BudgetExceeded", why))
    } else {
        Ok(())
    }
}

pub fn recorded_claims(stored: Option<&ConfigMap>) -> BTreeMap<String, u64> {
    let json = stored.and_then(|stored| stored.data.as_ref()?.get(CLAIMS));
    json.and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default()
}

/// Builds the JSON for the ConfigMap field [`CLAIMS`]. Hostnames that `stored` has keep their
/// revisions.
fn claims_json(config: &Config, stored: Option<&ConfigMap>, now: Revision) -> String {
    let hostnames: BTreeSet<&String> = match config {
        Config::Gateway(gateway) => {
            let listeners = gateway.ports.iter().flat_map(|port| &port.listeners);
            listeners.map(|listener| &listener.hostname).collect()
        }
        Config::Route(route) if route.is_closed => BTreeSet::new(),
        Config::Route(route) => route.hostnames.iter().collect(),
    };
    let earlier = recorded_claims(stored);
    let claims = hostnames
        .into_iter()
        .filter(|hostname| (1..=MAX_HOSTNAME_LENGTH).contains(&hostname.len()))
        .take(MAX_HOSTNAMES)
        .map(|hostname| (hostname, earlier.get(hostname).copied().unwrap_or(now.0)));
    serde_json::to_string(&BTreeMap::from_iter(claims)).unwrap_or_default()
}

/// Creates or updates the ConfigMap of an object, or deletes it if `config` is `None`. The `Record`
/// lists the ports (80, 443) that the object shares with Ingresses, and its hosts on those ports.
pub fn publish(
    cluster: &Cluster,
    key: &ObjectName,
    config: Option<(&Config, &Record)>,
) -> Result<Option<Action>, Undecodable> {
    let name = config_map_name(key);
    let stored = cluster.get::<ConfigMap>(&name)?;
    // A ConfigMap without this controller's label is not deleted.
    let has_own_label = |config_map: &&ConfigMap| {
        config_map
            .metadata
            .labels
            .iter()
            .any(|all| all.contains_key(LABEL))
    };
    let Some((config, shared)) = config else {
        return Ok(stored.as_deref().filter(has_own_label).map(Action::delete));
    };
    let mut data = BTreeMap::from([
        (SOURCE.to_owned(), key.to_string()),
        (
            config::KEY.to_owned(),
            serde_json::to_string(config).unwrap_or_default(),
        ),
    ]);
    let claims = claims_json(config, stored.as_deref(), cluster.revision());
    data.insert(CLAIMS.to_owned(), claims);
    let shared = serde_json::to_string(shared).unwrap_or_default();
    data.insert(shared_ports::KEY.to_owned(), shared);
    if let Config::Gateway(gateway) = config {
        data.insert(
            SECRETS.to_owned(),
            gateways::write_secrets(gateway.secrets()),
        );
    }
    let mut wanted = stored.as_deref().cloned().unwrap_or_default();
    (wanted.metadata.namespace, wanted.metadata.name) = (Some(name.namespace), Some(name.name));
    let labels = wanted.metadata.labels.get_or_insert_default();
    labels.insert(
        LABEL.to_owned(),
        gateways::kind(matches!(config, Config::Gateway(_))).to_owned(),
    );
    wanted.data = Some(data);
    Ok(match stored {
        None => Some(Action::create(&wanted)),
        Some(stored) => (*stored != wanted).then(|| Action::update(&wanted)),
    })
}
