//! Chooses which of the Secrets that Ingresses refer to are sent to nodes. If there are too many,
//! Secrets are dropped from the namespaces that have the most, starting with their newest
//! Ingresses.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use caravel_api::ObjectName;
use imbl::OrdMap;

use crate::rules::Rules;
use crate::tenancy::claims::Rank;

/// The limit for the whole cluster. Every node that serves Ingresses holds all these Secrets.
pub const MAX_SECRETS: usize = 8192;
pub const MAX_SECRETS_OF_NAMESPACE: usize = 512;

/// The creation time (as a `Rank`) and the Secrets of each Ingress that refers to Secrets. Clones
/// share their memory.
#[derive(Clone, Default)]
pub struct SecretNames(OrdMap<ObjectName, (Rank, Arc<[ObjectName]>)>);

impl SecretNames {
    /// Adds, replaces or removes an Ingress. Returns whether that changed anything.
    pub fn set(&mut self, ingress: &ObjectName, rules: Option<&Rules>) -> bool {
        // An Ingress has TLS Secrets, and may have a Secret with the users for basic
        // authentication.
        let secrets = |rules: &Rules| {
            Arc::from_iter(rules.secrets.iter().chain(rules.options.users()).cloned())
        };
        let new = rules.map(|rules| (rules.created, secrets(rules)));
        let Some(new) = new.filter(|(_, secrets): &(_, Arc<[_]>)| !secrets.is_empty()) else {
            return self.0.remove(ingress).is_some();
        };
        let old = self.0.insert(ingress.clone(), new.clone());
        old != Some(new)
    }

    /// Adds the Secrets of another kind of object, such as a Gateway. `created` is its creation
    /// time, in Unix seconds.
    pub fn insert(&mut self, name: ObjectName, created: i64, secrets: Arc<[ObjectName]>) {
        self.0.insert(name, (Rank::Created(created), secrets));
    }

    /// The Secrets that fit the limits, taken round-robin from the namespaces.
    pub fn used(&self) -> HashSet<ObjectName> {
        let mut ingresses = Vec::from_iter(self.0.values());
        ingresses.sort_by_key(|(created, _)| *created);
        let mut seen = HashSet::new();
        let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
        for secret in ingresses.iter().flat_map(|(_, secrets)| secrets.iter()) {
            let own = by_namespace.entry(&secret.namespace).or_default();
            if own.len() < MAX_SECRETS_OF_NAMESPACE && seen.insert(secret) {
                own.push(secret);
            }
        }
        let nth_of_each =
            |index: usize| by_namespace.values().filter_map(move |own| own.get(index));
        let round_robin = (0..MAX_SECRETS_OF_NAMESPACE).flat_map(nth_of_each);
        round_robin.take(MAX_SECRETS).copied().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A namespace that is added after the total limit is reached still gets its few Secrets.
    #[test]
    fn a_new_namespace_gets_its_secrets_even_after_the_total_secret_limit_is_reached() {
        let mut names = SecretNames::default();
        let mut add = |namespace: &str, count: usize| {
            let tls =
                |n: usize| json!({"hosts": [format!("{n}.test")], "secretName": n.to_string()});
            let spec =
                json!({"ingressClassName": "caravel", "tls": Vec::from_iter((0..count).map(tls))});
            let ingress = json!({"metadata": {"namespace": namespace}, "spec": spec});
            let rules = Rules::of(&serde_json::from_value(ingress).unwrap()).unwrap();
            assert!(names.set(&rules.name, Some(&rules)));
            assert!(!names.set(&rules.name, Some(&rules)));
            names.used()
        };
        assert_eq!(add("a", 513).len(), MAX_SECRETS_OF_NAMESPACE);
        (0..16).for_each(|number| _ = add(&format!("b{number}"), 512));
        let used = add("z", 3);
        assert_eq!(used.len(), MAX_SECRETS);
        assert_eq!(
            used.iter().filter(|secret| secret.namespace == "z").count(),
            3
        );
    }
}
