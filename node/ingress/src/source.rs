//! Follows Ingresses, their class, Services, EndpointSlices and certificates, and publishes the `State` that they make.
//!
//! The route table is rebuilt only when the rules of one of its Ingresses change.

use std::sync::Arc;
use std::time::Duration;

use caravel_client::Api;
use caravel_endpoints::{Cache, Change, ServiceIndex, events};
use caravel_ingress_rules::{Table, is_built_in, is_ours};
use caravel_threads::blocking;
use futures::StreamExt as _;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::runtime::watcher::Config;
use tokio::time::{Instant, sleep_until};

use crate::certificates;
use crate::state::{Current, State};
use crate::traffic::Counters;
use crate::upstreams::Upstreams;

/// Changes within this time make one state.
const GATHER: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Routes {
    table: Arc<Table>,
    upstreams: Arc<Upstreams>,
    counters: Arc<Counters>,
    has_ingresses: bool,
}

impl Routes {
    fn rebuilt(&self, ingresses: &Cache<Ingress>, services: &ServiceIndex) -> Self {
        let table = Table::build(ingresses.iter());
        Self {
            upstreams: self.upstreams.carried_to(&table, services).into(),
            counters: self.counters.carried_to(&table).into(),
            has_ingresses: ingresses.iter().any(is_ours),
            table: table.into(),
        }
    }
}

/// Never returns.
pub(crate) async fn follow(client: kube::Client, current: Current) {
    let mut class_events = events(Api::all(client.clone()).watcher(Config::default()));
    let mut ingress_events = events(Api::all(client.clone()).watcher(Config::default()));
    let mut service_updates = caravel_endpoints::watch(&client);
    let (loaded, mut certificates) = tokio::sync::watch::channel(None);
    let mut feed = Box::pin(certificates::follow(&client, &loaded));
    let mut classes = Cache::<IngressClass>::default();
    let mut ingresses = Cache::<Ingress>::default();
    let mut services = ServiceIndex::default();
    let mut routes = Routes::default();
    let mut is_stale = false;
    let mut due = None;
    loop {
        let is_listed = classes.is_listed() && ingresses.is_listed() && services.is_listed();
        tokio::select! {
            Some(event) = class_events.next() => drop(classes.apply(event)),
            Some(event) = ingress_events.next() => is_stale |= ingresses.apply(event).iter().any(changes_routes),
            Some(update) = service_updates.next() => services.apply(update),
            () = &mut feed => {}
            _ = certificates.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() && is_listed => {
                due = None;
                blocking(|| {
                    routes.upstreams.update(&mut services);
                    if std::mem::take(&mut is_stale) {
                        routes = routes.rebuilt(&ingresses, &services);
                    }
                });
                let is_needed = routes.has_ingresses && classes.iter().any(is_built_in);
                let certificates = certificates.borrow().clone();
                // A process that replaces another must not take its connections before it has the certificates.
                if certificates.is_some() || !is_needed {
                    current.send_replace(Some(Arc::new(State {
                        table: routes.table.clone(),
                        upstreams: routes.upstreams.clone(),
                        counters: routes.counters.clone(),
                        certificates: certificates.unwrap_or_default(),
                        is_needed,
                    })));
                }
                continue;
            }
        }
        due.get_or_insert_with(|| Instant::now() + GATHER);
    }
}

/// Statuses, labels and the Ingresses of other classes do not.
fn changes_routes(change: &Change<Ingress>) -> bool {
    let [old, new] = [&change.old, &change.new].map(|ingress| {
        let Ingress { metadata, spec, .. } =
            ingress.as_deref().filter(|ingress| is_ours(ingress))?;
        Some((spec, &metadata.annotations, &metadata.creation_timestamp))
    });
    old != new
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn only_the_rules_of_our_class_rebuild_the_table() {
        let ingress = |class: &str, host: &str, ip: &str| {
            let spec = json!({"ingressClassName": class, "rules": [{"host": host}]});
            let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
            Some(Arc::new(
                from_value(json!({"spec": spec, "status": status})).unwrap(),
            ))
        };
        let ours = || ingress("caravel", "a", "10.0.0.1");
        for (story, old, new, expected) in [
            ("created", None, ours(), true),
            ("deleted", ours(), None, true),
            (
                "a new host",
                ours(),
                ingress("caravel", "b", "10.0.0.1"),
                true,
            ),
            (
                "a new class",
                ours(),
                ingress("other", "a", "10.0.0.1"),
                true,
            ),
            (
                "a new status",
                ours(),
                ingress("caravel", "a", "10.0.0.2"),
                false,
            ),
            (
                "another class",
                None,
                ingress("other", "a", "10.0.0.1"),
                false,
            ),
        ] {
            let name = caravel_api::ObjectName::default();
            assert_eq!(
                changes_routes(&Change { name, old, new }),
                expected,
                "{story}"
            );
        }
    }
}
