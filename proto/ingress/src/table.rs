//! The routing table of all Ingresses. A change costs as much as the Ingress that changed, and a clone shares its memory.
//!
//! Owners are not stored. They follow from the ranks of the claims when a request is routed, so the order of changes does not matter.

mod canaries;
mod conflicts;
mod guards;
mod index;
mod owners;
mod patterns;

use std::sync::Arc;

use caravel_api::ObjectName;
use imbl::OrdMap;
use k8s_openapi::api::networking::v1::Ingress;

use crate::route::Route;
use crate::rules::{ANY, Backend, Kind, Rules, wildcard_of};
use index::{Claimant, Index, Scope, Slot};

#[derive(Clone, Default)]
pub struct Table {
    ingresses: OrdMap<Arc<ObjectName>, Arc<Rules>>,
    index: Index,
    /// Of each namespace's Ingresses, summed.
    costs: OrdMap<String, usize>,
    /// Numbers of Ingresses. While they are zero, no request pays for looking.
    with_patterns: usize,
    with_canaries: usize,
    with_guards: usize,
}

impl Table {
    /// Ingresses of other classes are left out.
    pub fn build<'a>(ingresses: impl IntoIterator<Item = &'a Ingress>) -> Self {
        let mut table = Self::default();
        for rules in ingresses.into_iter().filter_map(Rules::of) {
            table.set(&rules.name.clone(), Some(rules));
        }
        table
    }

    /// Adds, replaces or removes an Ingress. Returns whether that changed anything.
    pub fn set(&mut self, name: &ObjectName, rules: Option<Rules>) -> bool {
        if self.get(name).map(Arc::as_ref) == rules.as_ref() {
            return false;
        }
        let cost = self.cost_of_others(name) + rules.as_ref().map_or(0, |rules| rules.cost);
        if cost == 0 {
            self.costs.remove(&name.namespace);
        } else {
            self.costs.insert(name.namespace.clone(), cost);
        }
        let has_patterns = |rules: &Rules| {
            rules
                .items
                .iter()
                .any(|it| matches!(it.kind, Kind::Pattern(..)))
        };
        if let Some(old) = self.ingresses.remove(name) {
            self.with_patterns -= usize::from(has_patterns(&old));
            self.with_canaries -= usize::from(old.options.canary().is_some());
            self.with_guards -= usize::from(old.options.is_guarded());
            self.index.remove(&old);
        }
        if let Some(new) = rules.map(Arc::new) {
            self.with_patterns += usize::from(has_patterns(&new));
            self.with_canaries += usize::from(new.options.canary().is_some());
            self.with_guards += usize::from(new.options.is_guarded());
            self.index.insert(&new);
            self.ingresses.insert(new.name.clone(), new);
        }
        true
    }

    pub fn get(&self, name: &ObjectName) -> Option<&Arc<Rules>> {
        self.ingresses.get(name)
    }

    /// How much of its budget a namespace uses.
    pub(crate) fn cost(&self, namespace: &str) -> usize {
        self.costs.get(namespace).copied().unwrap_or_default()
    }

    /// How much of the budget the other Ingresses of its namespace use.
    pub fn cost_of_others(&self, name: &ObjectName) -> usize {
        self.cost(&name.namespace) - self.get(name).map_or(0, |rules| rules.cost)
    }

    /// By namespace and name.
    pub fn ingresses(&self) -> impl Iterator<Item = &Arc<Rules>> {
        self.ingresses.values()
    }

    pub fn route(&self, host: &str, path: &str) -> Option<&Backend> {
        self.find(host, path).map(|route| route.backend)
    }

    /// The rule of a request. `host` is in lower case and has no port.
    pub fn find(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let found = self.matched(host, path)?;
        if self.with_guards == 0 {
            return Some(found);
        }
        let named = self.named(host).next();
        Some(self.guard(found, named.map_or(ANY, |owner| &owner.item.host), path))
    }

    fn matched(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let default = || self.index.first(Slot::Default(Scope::HOSTLESS));
        for owner in self.named(host) {
            let users = self.users(owner);
            let scopes = users.iter().map(|user| Scope::new(user, &owner.item.host));
            let mut routed = scopes.clone().map(Slot::Routed);
            if routed.any(|slot| self.index.first(slot).is_some()) {
                // Another namespace must not get this host's cookies.
                let own_default = || default().filter(|it| it.namespace() == owner.namespace());
                let host = &owner.item.host;
                let matched = if users.iter().any(|user| self.has_patterns(user, host)) {
                    self.search_host(&users, host, path)
                } else {
                    self.route_in(&scopes, path).and_then(|it| it.route())
                };
                let mut defaults =
                    scopes.filter_map(|scope| self.index.first(Slot::Default(scope)));
                return matched.or_else(|| defaults.next().or_else(own_default)?.route());
            }
        }
        let prefixes = self.prefixes(path);
        let exact = self.winner(Slot::Exact(Scope::HOSTLESS, path).into(), &prefixes);
        let covers = exact.into_iter().chain(prefixes.into_iter().rev());
        self.search_hostless(covers, path)
            .or_else(|| default()?.route())
    }

    /// The Secret that the host's own namespace gave for it.
    pub fn secret(&self, host: &str) -> Option<&ObjectName> {
        let mut named = self.named(host).peekable();
        let namespace = named.peek()?.namespace();
        let mut own = named.filter(|owner| owner.namespace() == namespace);
        own.find_map(|owner| self.secret_in(Scope::new(namespace, &owner.item.host)))
    }

    /// The Secret for hosts that have none of their own.
    pub fn default_secret(&self) -> Option<&ObjectName> {
        self.secret_in(Scope::HOSTLESS)
    }

    /// The owner of the host itself, then that of its wildcard.
    fn named(&self, host: &str) -> impl Iterator<Item = Claimant<'_>> {
        let wildcard = std::iter::once_with(move || self.owner(&wildcard_of(host)?));
        self.owner(host).into_iter().chain(wildcard.flatten())
    }

    /// Of equal matches, the earlier scope wins.
    fn route_in<'a>(
        &self,
        scopes: &(impl DoubleEndedIterator<Item = Scope<'a>> + Clone),
        path: &str,
    ) -> Option<Claimant<'_>> {
        let exact = |scope| self.index.first(Slot::Exact(scope, path));
        let longest_prefix = || {
            let slots = scopes.clone().rev().flat_map(|scope| scope.prefixes(path));
            let matches = slots.filter_map(|slot| self.index.first(slot));
            matches.max_by_key(|prefix| prefix.item.path().map(str::len))
        };
        scopes.clone().find_map(exact).or_else(longest_prefix)
    }

    fn secret_in(&self, scope: Scope<'_>) -> Option<&ObjectName> {
        let first = self.index.first(Slot::Certificate(scope))?;
        match first.item.kind {
            Kind::Certificate(index) => first.rules.secrets.get(index),
            _ => None,
        }
    }
}

#[cfg(test)]
mod annotation_tests;
#[cfg(test)]
mod guard_tests;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod tests;
