//! Reports the certificates of Ingresses and Gateways (*sites*), and the failing ACME orders, for metrics and `caravel doctor`.
//!
//! Both are derived from stored objects, so every server reports the same.

use crate::admin::tls_secrets;
use caravel_acme::FailingOrder;
use caravel_api::Key;
use caravel_store::{Entry, Snapshot, View};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;

/// The most certificates, and the most orders, that are reported.
const MAX_REPORTED: usize = 500;
/// A renewal is overdue in the last fifth of a certificate's lifetime ([`OVERDUE_DIVISOR`]), but no
/// earlier than this many seconds before the certificate expires.
const MAX_OVERDUE_SECONDS: i64 = 30 * 86_400;
const OVERDUE_DIVISOR: i64 = 5;

/// The certificate of one TLS Secret. Times are Unix seconds.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Site {
    pub namespace: String,
    pub secret: String,
    pub not_after: i64,
    pub overdue_at: i64,
}

/// Returns when a certificate's renewal becomes overdue. That is day 72 of a 90-day certificate,
/// and day 335 of a 365-day one.
fn overdue_at(not_before: i64, not_after: i64) -> i64 {
    not_after - ((not_after - not_before) / OVERDUE_DIVISOR).clamp(0, MAX_OVERDUE_SECONDS)
}

/// The certificates that the built-in proxy serves, up to [`MAX_REPORTED`].
pub(crate) fn served(snapshot: &Snapshot, now: i64) -> Vec<Site> {
    let secrets = caravel_node_api::proxy_secrets(snapshot);
    let certificates = tls_secrets::named(snapshot, secrets.iter());
    let sites = certificates.into_iter().map(|certificate| Site {
        namespace: certificate.namespace,
        secret: certificate.name,
        not_after: certificate.not_after,
        overdue_at: overdue_at(certificate.not_before, certificate.not_after),
    });
    most_urgent(sites.collect(), now)
}

/// Selects up to [`MAX_REPORTED`] certificates, the overdue ones first. They are taken round-robin
/// from the namespaces, so that a namespace with many cannot crowd out the others.
fn most_urgent(mut sites: Vec<Site>, now: i64) -> Vec<Site> {
    sites.sort_by_cached_key(|site| (site.overdue_at, site.namespace.clone(), site.secret.clone()));
    // A site's *turn* is its position within its own namespace, by urgency.
    let mut turns = HashMap::<String, usize>::new();
    let mut ranked = Vec::new();
    for site in sites {
        let turn = turns.entry(site.namespace.clone()).or_default();
        *turn += 1;
        ranked.push((*turn, site));
    }
    // `false` sorts first. So the overdue sites come first: each namespace's first one, then each
    // namespace's second one, and so on. The other sites follow, also by turn.
    ranked.sort_by_key(|(turn, site)| {
        let has_time_left = site.overdue_at > now;
        (has_time_left, *turn)
    });
    ranked
        .into_iter()
        .take(MAX_REPORTED)
        .map(|(_, site)| site)
        .collect()
}

/// The failing orders, by the key of the ConfigMap in which the ACME controller records a
/// namespace's orders. This is a [`View`]: the store keeps it up to date as ConfigMaps change.
#[derive(Clone, Default)]
struct FailingOrders(imbl::OrdMap<Key, Arc<[FailingOrder]>>);

impl View for FailingOrders {
    type Kind = ConfigMap;

    fn add(&mut self, entry: &Arc<Entry>) {
        let orders = caravel_acme::failing_orders(entry);
        if !orders.is_empty() {
            self.0.insert(entry.key.clone(), orders.into());
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.remove(&entry.key);
    }
}

/// Up to [`MAX_REPORTED`] failing orders. They are taken round-robin from the namespaces, so that a
/// namespace with many cannot crowd out the others.
pub(crate) fn failing_orders(snapshot: &Snapshot) -> Vec<FailingOrder> {
    let view = snapshot.view::<FailingOrders>();
    // Turn `n` yields the order at index `n` of each namespace that has one.
    let orders_of_turn = |turn: usize| view.0.values().filter_map(move |orders| orders.get(turn));
    (0..MAX_REPORTED)
        .flat_map(orders_of_turn)
        .take(MAX_REPORTED)
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_controllers::fake::FakeExecutor;
    use caravel_ingress_rules::gateways;
    use caravel_store::Store;
    use serde_json::{Value, json};

    async fn snapshot_of(objects: &[Value]) -> Snapshot {
        let store = Store::memory().await.unwrap();
        let executor = FakeExecutor::new(store.clone());
        for object in objects {
            executor.put(object).await.unwrap();
        }
        store.snapshot()
    }

    #[test]
    fn when_a_renewal_is_overdue() {
        // The columns: a certificate's lifetime in days, and the day from which its renewal is
        // overdue. A certificate with a negative lifetime is overdue when it expires.
        for (days, expected) in [(5, 4), (90, 72), (365, 335), (-1, -1)] {
            assert_eq!(overdue_at(0, days * 86_400), expected * 86_400);
        }
    }

    #[tokio::test]
    async fn only_secrets_of_ingresses_and_gateways_are_sites() {
        let stored: Value = include_str!("../../../../tests/upgrade/acme/secrets.json")
            .parse()
            .unwrap();
        let secret = |name, kind| {
            json!({
                "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": name}, "type": kind, "data": stored[1]["data"],
            })
        };
        let ingress = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"ingressClassName": "caravel", "rules": [{"host": "a.test"}], "tls": [{"hosts": ["a.test"], "secretName": "ingress"}]},
        });
        let gateway = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "data": {gateways::SECRETS: "shop/gateway"},
            "metadata": {"namespace": gateways::NAMESPACE, "name": "gateway.shop.web", "labels": {"gateway.caravel.io/config": "gateway"}},
        });
        let tls = "kubernetes.io/tls";
        let objects = [
            ingress,
            gateway,
            secret("ingress", "Opaque"),
            secret("gateway", tls),
            secret("unused", tls),
        ];
        let sites = served(&snapshot_of(&objects).await, 0);
        assert_eq!(
            Vec::from_iter(sites.iter().map(|site| &site.secret)),
            ["gateway", "ingress"]
        );
    }

    /// The reported certificates and failing orders, which become metric series, are limited in
    /// number. A namespace with many of them does not crowd out the others.
    #[tokio::test]
    async fn certificate_metric_series_are_bounded_and_shared_fairly_among_namespaces() {
        let site = |namespace: &str, overdue_at| Site {
            namespace: namespace.to_owned(),
            secret: String::new(),
            not_after: 0,
            overdue_at,
        };
        // At time 10, `quiet` has 2 overdue sites, and `loud` has 600 more urgent ones. Another 600
        // namespaces each have a site that is not overdue. Neither group may displace `quiet`.
        let mut sites = vec![site("quiet", 5), site("quiet", 6)];
        for index in 0..600 {
            sites.extend([site("loud", 0), site(&format!("healthy-{index}"), 99)]);
        }
        let reported = most_urgent(sites, 10);
        let quiet = reported.iter().filter(|site| site.namespace == "quiet");
        assert_eq!((reported.len(), quiet.count()), (500, 2));

        // Builds the ConfigMap that records `count` failing orders of `namespace`. Such a ConfigMap
        // is ignored unless it is stored in `kube-system`.
        let ledger = |stored_in: &str, namespace: &str, count: usize| {
            let backoffs = Value::from_iter(
                (0..count).map(|secret| (secret.to_string(), json!({"message": "refused"}))),
            );
            json!({
                "apiVersion": "v1", "kind": "ConfigMap", "data": {"json": json!({"backoffs": backoffs}).to_string()},
                "metadata": {"namespace": stored_in, "name": namespace, "labels": {"acme.caravel.io/ledger": namespace}},
            })
        };
        let ledgers = [
            ledger("kube-system", "loud", 512),
            ledger("kube-system", "quiet", 2),
            ledger("loud", "quiet", 9),
        ];
        let reported = failing_orders(&snapshot_of(&ledgers).await);
        let quiet = reported.iter().filter(|order| order.namespace == "quiet");
        assert_eq!((reported.len(), quiet.count()), (500, 2));
    }
}
