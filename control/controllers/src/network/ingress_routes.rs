//! The leader's copy of the routing table that the proxies build from the Ingresses. It is a
//! `View`, which the store updates whenever an Ingress changes.

use std::sync::Arc;

use caravel_ingress_rules::{Rules, Table};
use caravel_store::{Entry, View};
use k8s_openapi::api::networking::v1::Ingress;

#[derive(Clone, Default)]
pub(super) struct IngressRoutes(pub Table);

impl View for IngressRoutes {
    type Kind = Ingress;

    fn add(&mut self, entry: &Arc<Entry>) {
        let rules = entry.decode().ok().and_then(|ingress| Rules::of(&ingress));
        self.0.set(&entry.key.object(), rules);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0.set(&entry.key.object(), None);
    }

    fn replace(&mut self, _: &Arc<Entry>, new: &Arc<Entry>) {
        self.add(new);
    }
}
