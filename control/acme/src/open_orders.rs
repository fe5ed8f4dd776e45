//! Stores a namespace's unfinished (*open*) ACME orders and their private keys in a Secret in
//! `kube-system`, so that any leader can resume the orders (ADR 79).
//!
//! An open order *reserves* its hosts: no other order for them is placed. All namespaces use one
//! ACME account, so the CA would give two orders for one host the same authorization. A challenge
//! that one namespace passes would count for the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::time::after;
use caravel_api::{ApiError, Kind as _};
use caravel_controllers::{Action, Cluster};
use caravel_ingress_rules::acme::{KEY, NAMESPACE};
use caravel_store::{Entry, Index, Snapshot};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::context::{Context, digest};
use crate::ledger::DAY;
use crate::wanted::WantedCertificate;

/// The label of the Secrets that hold open orders. Its value is the namespace of the orders.
const LABEL: &str = "acme.caravel.io/orders";
/// The most open orders of one namespace. This many orders fit in a Secret, even with the largest
/// certificate chains.
const MAX_ORDERS: usize = 16;
const MAX_ORDER_AGE_SECONDS: i64 = DAY;

static BY_RESERVED_HOST: Index<Secret> = Index::of_entry(|entry| {
    parse(entry)
        .into_values()
        .flat_map(|order| order.reserved)
        .collect()
});

/// An order that was placed and is not finished. It does not implement `Debug`, which would print
/// the key.
#[derive(Clone, Serialize, Deserialize)]
pub struct OpenOrder {
    pub url: String,
    /// The certificate's private key in PEM.
    pub key: String,
    pub placed: Timestamp,
    /// A digest of the CA's directory URL, the certificate profile and the hosts.
    request: String,
    /// Digests of the reserved hosts. This is cleared once the certificate has been fetched.
    reserved: BTreeSet<String>,
    /// The fetched certificate, which is kept here if the namespace's TLS Secret could not be
    /// written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
}

impl OpenOrder {
    pub fn new(
        url: &str,
        key: String,
        wanted: &WantedCertificate,
        config: &Config,
        placed: Timestamp,
    ) -> Self {
        Self {
            url: url.to_owned(),
            key,
            placed,
            request: request_digest(wanted, config),
            reserved: wanted.hosts.keys().map(|host| digest([host])).collect(),
            chain: None,
        }
    }
}

fn request_digest(wanted: &WantedCertificate, config: &Config) -> String {
    let profile = config.profile.as_deref().unwrap_or_default();
    digest([config.directory.as_str(), profile, &wanted.hosts_digest()])
}

fn name(namespace: &str) -> String {
    format!("acme-orders.{namespace}")
}

fn stored_entry(cluster: &Cluster, namespace: &str) -> Option<Arc<Entry>> {
    cluster.entry(&Secret::resource_type().key(NAMESPACE, &name(namespace)))
}

fn parse(entry: &Arc<Entry>) -> BTreeMap<String, OpenOrder> {
    if entry.meta.namespace != NAMESPACE || !entry.meta.labels.contains_key(LABEL) {
        return BTreeMap::new();
    }
    let secret = entry.decode::<Secret>().unwrap_or_default();
    let json = secret.data.as_ref().and_then(|data| data.get(KEY));
    // The parser's error is not logged, because it could quote a private key.
    let orders = json.and_then(|json| serde_json::from_slice(&json.0).ok());
    orders.unwrap_or_else(|| {
        tracing::warn!(key = %entry.key, "the stored ACME orders are damaged, and are placed again");
        BTreeMap::new()
    })
}

/// The namespaces that have open orders.
pub fn namespaces(snapshot: &Snapshot) -> impl Iterator<Item = &String> {
    let secrets = snapshot.list(&Secret::resource_type().prefix(Some(NAMESPACE)));
    secrets.filter_map(|entry| entry.meta.labels.get(LABEL))
}

pub fn is_reserved_by_other(cluster: &Cluster, host: &str, namespace: &str) -> bool {
    let mut all = cluster.lookup(&BY_RESERVED_HOST, Some(NAMESPACE), &digest([host]));
    all.any(|entry| entry.meta.name != name(namespace))
}

/// A namespace's open orders, by the name of the TLS Secret that each is for.
#[derive(Default)]
pub struct OpenOrders(BTreeMap<String, OpenOrder>);

impl OpenOrders {
    pub fn read(cluster: &Cluster, namespace: &str) -> Self {
        Self(
            stored_entry(cluster, namespace)
                .as_ref()
                .map(parse)
                .unwrap_or_default(),
        )
    }

    pub fn get(&self, secret: &str) -> Option<&OpenOrder> {
        self.0.get(secret)
    }

    /// Adds an order. If there are already [`MAX_ORDERS`], the oldest order is dropped.
    pub fn insert(&mut self, secret: &str, order: OpenOrder) {
        if self.0.len() >= MAX_ORDERS
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, order)| order.placed)
        {
            self.0.remove(&oldest.clone());
        }
        self.0.insert(secret.to_owned(), order);
    }

    pub fn remove(&mut self, secret: &str) {
        self.0.remove(secret);
    }

    pub fn set_chain(&mut self, secret: &str, chain: &str) {
        if let Some(order) = self.0.get_mut(secret) {
            order.chain = Some(chain.to_owned());
            order.reserved.clear();
        }
    }

    pub fn reserves(&self, host: &str) -> bool {
        self.0
            .values()
            .any(|order| order.reserved.contains(&digest([host])))
    }

    /// Drops the orders that are too old, that are dated more than a day ahead, or that no longer
    /// match a certificate in `wanted`.
    pub fn prune(&mut self, wanted: &[WantedCertificate], config: &Config, now: Timestamp) {
        self.0.retain(|secret, order| {
            let certificate = wanted
                .iter()
                .find(|certificate| certificate.secret == *secret);
            certificate
                .is_some_and(|certificate| request_digest(certificate, config) == order.request)
                && after(now, -MAX_ORDER_AGE_SECONDS) < order.placed
                && order.placed <= after(now, DAY)
        });
    }

    /// Stores the orders, or deletes the Secret if there are none.
    pub async fn write(&self, context: &Context, namespace: &str) -> Result<(), ApiError> {
        let stored = stored_entry(&context.cluster(), namespace)
            .and_then(|entry| entry.decode::<Secret>().ok());
        let mut secret = stored.as_deref().cloned().unwrap_or_default();
        secret.metadata.namespace = Some(NAMESPACE.to_owned());
        secret.metadata.name = Some(name(namespace));
        let labels = secret.metadata.labels.get_or_insert_default();
        labels.insert(LABEL.to_owned(), namespace.to_owned());
        secret.type_ = Some("caravel.io/acme-orders".to_owned());
        let json = serde_json::to_vec(&self.0).map_err(ApiError::internal)?;
        secret.data = Some([(KEY.to_owned(), ByteString(json))].into());
        let action = match stored {
            None if self.0.is_empty() => return Ok(()),
            None => Action::create(&secret),
            Some(stored) if self.0.is_empty() => Action::delete(&*stored),
            Some(stored) if *stored == secret => return Ok(()),
            Some(_) => Action::update(&secret),
        };
        context.apply(action).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    #[test]
    fn pending_acme_orders_are_limited_and_the_oldest_are_dropped() {
        let mut orders = OpenOrders::default();
        for second in 0..20 {
            let placed = Timestamp::from_second(second).unwrap();
            let order = OpenOrder::new(
                "",
                String::new(),
                &WantedCertificate::default(),
                &config(),
                placed,
            );
            orders.insert(&second.to_string(), order);
        }
        let kept = BTreeSet::from_iter(orders.0.values().map(|order| order.placed.as_second()));
        assert_eq!(kept, BTreeSet::from_iter(4..20));
    }
}
