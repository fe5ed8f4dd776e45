//! Counts the Secrets that are referenced by Ingresses of the built-in class. The Ingress proxies
//! receive only a limited number of Secrets, for each namespace and in total. The counts show
//! cheaply whether a limit is exceeded.
//!
//! The counts are a [`View`], which the store updates as Ingresses are added and removed.

use std::sync::Arc;

use caravel_ingress_rules::{
    MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, auth_users, is_recorded_as_ours, secret_names,
};
use caravel_store::{Entry, View};
use imbl::{OrdMap, OrdSet};
use k8s_openapi::api::networking::v1::Ingress;

#[derive(Clone, Default)]
pub(super) struct NamedSecrets {
    /// The number of references to each Secret, by namespace and name.
    references: OrdMap<String, OrdMap<String, isize>>,
    /// The number of distinct Secrets in all namespaces.
    total: usize,
    /// The namespaces that reference too many Secrets.
    over_limit: OrdSet<String>,
}

impl NamedSecrets {
    pub fn exceed_a_limit(&self) -> bool {
        self.total > MAX_SECRETS || !self.over_limit.is_empty()
    }

    /// Adds `step`, which is 1 or -1, to the count of each Secret that the Ingress references.
    fn count(&mut self, entry: &Arc<Entry>, step: isize) {
        let Some(ingress) = entry
            .decode::<Ingress>()
            .ok()
            .filter(|ingress| is_recorded_as_ours(ingress))
        else {
            return;
        };
        let namespace = &entry.meta.namespace;
        let mut references = self.references.remove(namespace).unwrap_or_default();
        self.total -= references.len();
        // A Secret for basic authentication is sent to the proxies under a derived name, and so
        // counts separately from a TLS Secret with the same name.
        let auth_secret =
            auth_users(&ingress).map(|(layout, secret)| layout.feed_name(&secret).name);
        for name in secret_names(&ingress).chain(auth_secret.as_deref()) {
            let count = references.remove(name).unwrap_or(0) + step;
            references.extend((count != 0).then(|| (name.to_owned(), count)));
        }
        self.total += references.len();
        if references.len() > MAX_SECRETS_OF_NAMESPACE {
            self.over_limit.insert(namespace.clone());
        } else {
            self.over_limit.remove(namespace);
        }
        if !references.is_empty() {
            self.references.insert(namespace.clone(), references);
        }
    }
}

impl View for NamedSecrets {
    type Kind = Ingress;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.count(entry, 1);
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.count(entry, -1);
    }
}
