//! Watches Ingresses, their class, Gateways, Services and EndpointSlices, and publishes the
//! resulting `State`, by which the Ingress proxy routes requests.
//!
//! `follow` is the loop. It works in two steps, so that a burst of changes is compiled only once:
//!
//! 1. When any input changes, the loop records the change and schedules a publication. `Changes`
//!    queues the changed Ingresses, and `Configs` queues the changed Gateways and routes.
//! 2. When that time comes, the loop compiles the queued changes, and publishes the new `State`.
//!
//! Two more inputs come from the node's daemon, each in a `DaemonFile`: the nodes that are
//! unreachable, and the addresses that replace node IPs while pod traffic is encrypted.

pub mod certificates;
pub mod changes;
pub mod daemon_files;
pub mod state;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_client::Api;
use caravel_endpoints::{Cache, Kind, ServiceIndex, Source, events};
use caravel_host::blocking;
use caravel_ingress_rules::settings::Settings;
use caravel_ingress_rules::{gateways, is_built_in};
use futures::StreamExt as _;
use k8s_openapi::api::networking::v1::IngressClass;
use kube::runtime::watcher::Config;
use tokio::time::{Instant, sleep_until};

use crate::routing::gateway::{self, Configs};
use crate::routing::routes::Routes;
use crate::routing::upstreams::Upstreams;
use certificates::LoadedCertificates;
use changes::Changes;
use daemon_files::DaemonFile;
use state::{Current, State};

/// The minimum time between two published states. The first change after a pause is applied at
/// once.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// The compiled routes of Ingresses and Gateways. The API objects themselves are not kept.
#[derive(Default)]
struct CompiledRoutes {
    routes: Routes,
    gateways: gateway::Builder,
    upstreams: Upstreams,
}

impl CompiledRoutes {
    /// `class` is the built-in IngressClass. Without it, no Ingress is served.
    fn state(&self, class: Option<&IngressClass>, configs: &Configs) -> State {
        let settings = class.map(|class| {
            let (settings, _annotation_errors) = Settings::of(class);
            settings
        });
        let serves_ingresses = class.is_some() && self.routes.table.ingresses().next().is_some();
        State {
            settings: settings.unwrap_or_default(),
            has_ingresses: serves_ingresses || configs.shared_ports.is_in_use(),
            shared_ports: configs.shared_ports.clone(),
            routes: self.routes.clone(),
            gateways: self.gateways.current.clone(),
        }
    }

    fn apply(&mut self, changes: &Changes, services: &ServiceIndex) {
        for (name, rules) in changes.take() {
            self.routes.set(&name, rules, &mut self.upstreams, services);
        }
    }
}

/// Applies changes in batches, and publishes each new state in `current`. Never returns.
pub(crate) async fn follow(
    source: Source,
    changes: Arc<Changes>,
    current: Current,
    certificates: LoadedCertificates,
    run_dir: PathBuf,
) {
    let mut bridges = DaemonFile::bridge_addresses(&run_dir);
    let mut unreachable = DaemonFile::unreachable_nodes(&run_dir);
    let mut class_events = events(Api::all(source.client.clone()).watcher(Config::default()));
    let mut service_updates = source.updates(&[Kind::EndpointSlice, Kind::Service]);
    let mut certificates = certificates.subscribe();
    let mut classes = Cache::<IngressClass>::default();
    let mut compiled = CompiledRoutes::default();
    let mut services = ServiceIndex::default();
    let mut configs = Configs::default();
    // `due` is when the pending changes will be published. `earliest` enforces `MIN_INTERVAL`.
    let (mut due, mut earliest) = (None, Instant::now());
    loop {
        // The Gateway API is watched only once it is in use.
        if classes.iter().any(gateways::are_in_use) {
            configs.start(&source.client);
        }
        // Nothing is published until every watch has finished its first list.
        let is_listed = classes.is_listed()
            && changes.is_listed()
            && services.is_listed()
            && configs.is_listed();
        tokio::select! {
            () = configs.changed() => {}
            Some(event) = class_events.next() => drop(classes.apply(event)),
            () = changes.arrived.notified() => {}
            Some(update) = service_updates.next() => services.apply(update),
            new = bridges.changed() => blocking(|| services.set_bridge_addresses(new)),
            new = unreachable.changed() => blocking(|| services.set_unreachable_nodes(new)),
            _ = certificates.changed() => {}
            // This branch is step 2. All other branches are step 1.
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() && is_listed => {
                due = None;
                blocking(|| {
                    compiled.apply(&changes, &services);
                    for (name, config) in configs.take() {
                        compiled.gateways.set(name, config, &mut compiled.upstreams, &services);
                    }
                });
                let state = compiled.state(classes.iter().find(|class| is_built_in(class)), &configs);
                // If the state has anything to serve, publish it only once the TLS certificates are
                // loaded. Otherwise a proxy process that is replacing an old one would accept
                // connections that it cannot serve.
                let is_complete = certificates.borrow().is_some() || !state.is_needed();
                blocking(|| {
                    compiled.upstreams.update(&mut services, state.settings.allows_external_names);
                    if is_complete {
                        current.send_replace(Some(Arc::new(state)));
                    }
                });
                earliest = Instant::now() + MIN_INTERVAL;
                continue;
            }
        }
        // An input has changed, so schedule a publication.
        due = Some(earliest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube::runtime::watcher::Event;
    use serde_json::{from_value, json};

    #[test]
    fn an_update_keeps_the_request_counts_and_a_relist_removes_deleted_ingresses() {
        let ingress = |name: &str, host: &str| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let spec = json!({"ingressClassName": "caravel", "defaultBackend": backend, "rules": [{"host": host}]});
            from_value(json!({"metadata": {"namespace": "a", "name": name}, "spec": spec})).unwrap()
        };
        let (mut compiled, services) = (CompiledRoutes::default(), ServiceIndex::default());
        let changes = Changes::default();
        changes.add(Event::Apply(ingress("kept", "a")));
        changes.add(Event::Apply(ingress("deleted", "b")));
        compiled.apply(&changes, &services);
        let (_, target) = compiled.routes.route("a", "/").unwrap();
        // Count one request with a 200 response.
        crate::telemetry::traffic::Tallies::default()
            .of(&target.counter)
            .arrival(tokio::time::Instant::now())
            .answered(http::StatusCode::OK);
        // A relist changes the host of `kept` to `c`, and lacks `deleted`. The host `b` must stay
        // routed until the relist is complete.
        let changed = Event::InitApply(ingress("kept", "c"));
        for event in [Event::Init, changed, Event::InitDone] {
            assert!(compiled.routes.route("b", "/").is_some());
            changes.add(event);
            compiled.apply(&changes, &services);
        }
        let is_routed = ["a", "b", "c"].map(|host| compiled.routes.route(host, "/").is_some());
        assert_eq!(is_routed, [false, false, true]);
        let counts = compiled
            .routes
            .traffic()
            .into_iter()
            .map(|traffic| traffic.requests);
        // The counts are by status class, from 1xx to 5xx.
        assert_eq!(Vec::from_iter(counts), [[0, 1, 0, 0, 0]]);
    }
}
