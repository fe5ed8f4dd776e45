//! Compiles Ingresses into routing `Rules` as the watch delivers them. Until the routing table is
//! next updated, only the latest version of each Ingress is kept.
//!
//! A namespace that keeps changing its Ingresses therefore builds up no queue. One update of the
//! table handles each Ingress at most once, and a per-namespace memory limit bounds the total size
//! of the rules.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_client::Api;
use caravel_host::blocking;
use caravel_ingress_rules::Rules;
use futures::StreamExt as _;
use k8s_openapi::api::networking::v1::Ingress;
use kube::runtime::watcher::{Config, Event};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Lists are paged, because a page is held in memory and each Ingress may be megabytes.
pub(crate) const PAGE_SIZE: u32 = 25;

#[derive(Default)]
pub(crate) struct Changes {
    pending: Mutex<Pending>,
    pub arrived: Notify,
}

#[derive(Default)]
struct Pending {
    /// The changed Ingresses, with `None` for one to remove.
    rules: HashMap<ObjectName, Option<Rules>>,
    /// The Ingresses of the built-in class.
    known: HashSet<ObjectName>,
    /// During a relist, the known Ingresses that have not appeared in it yet.
    unlisted: HashSet<ObjectName>,
    /// Whether the watch has completed its first list.
    is_listed: bool,
}

impl Changes {
    /// Watches all Ingresses and records their changes. Never returns.
    pub async fn follow(self: Arc<Self>, client: kube::Client) {
        let paged = Config::default().page_size(PAGE_SIZE);
        let mut events = caravel_endpoints::events(Api::all(client).watcher(paged));
        while let Some(event) = events.next().await {
            blocking(|| self.add(event));
        }
    }

    pub fn add(&self, event: Event<Ingress>) {
        let name = |ingress: &Ingress| {
            ObjectName::new(ingress.metadata.namespace(), ingress.metadata.name())
        };
        match event {
            Event::Apply(ingress) | Event::InitApply(ingress) => {
                // The result is `None` for an Ingress of another class.
                let rules = Rules::of(&ingress);
                self.pending.lock().set(name(&ingress), rules);
            }
            Event::Delete(ingress) => self.pending.lock().set(name(&ingress), None),
            Event::Init => {
                let mut pending = self.pending.lock();
                pending.unlisted = pending.known.clone();
            }
            Event::InitDone => {
                let mut pending = self.pending.lock();
                for name in std::mem::take(&mut pending.unlisted) {
                    pending.set(name, None);
                }
                pending.is_listed = true;
            }
        }
        self.arrived.notify_one();
    }

    pub fn is_listed(&self) -> bool {
        self.pending.lock().is_listed
    }

    pub fn take(&self) -> HashMap<ObjectName, Option<Rules>> {
        std::mem::take(&mut self.pending.lock().rules)
    }
}

impl Pending {
    fn set(&mut self, name: ObjectName, rules: Option<Rules>) {
        self.unlisted.remove(&name);
        if rules.is_some() {
            self.known.insert(name.clone());
        } else {
            let was_known = self.known.remove(&name);
            if !was_known {
                return;
            }
        }
        self.rules.insert(name, rules);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn repeated_updates_of_an_ingress_are_coalesced_into_one_change() {
        let ingress = |namespace: &str, host: u32| -> Ingress {
            let spec =
                json!({"ingressClassName": "caravel", "rules": [{"host": host.to_string()}]});
            from_value(json!({"metadata": {"namespace": namespace}, "spec": spec})).unwrap()
        };
        let changes = Changes::default();
        (0..100).for_each(|host| changes.add(Event::Apply(ingress("busy", host))));
        changes.add(Event::Apply(ingress("other", 0)));
        let taken = changes.take();
        assert_eq!(taken.len(), 2);
        assert_eq!(
            taken[&ObjectName::new("busy", "")],
            Rules::of(&ingress("busy", 99))
        );
    }
}
