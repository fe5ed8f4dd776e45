//! The routing table of all Ingresses. An update costs in proportion to the Ingress that changed,
//! and clones share memory.
//!
//! The *owner* of a host is the namespace with the earliest claim to it. Its *users* are the owner
//! and the namespaces that it shares the host with. Owners are not stored but derived from the
//! ranks for each request, so the order of updates does not matter.

mod annotated;
mod canaries;
mod conflicts;
mod guards;
mod hosts;
mod index;
mod owners;
mod patterns;
mod ranks;
mod route;
mod shortcut;

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::hostname::is_address;
use imbl::OrdMap;
use k8s_openapi::api::networking::v1::Ingress;

use crate::claims::Rank;
use crate::rules::{Backend, Kind, Rules};
use index::{Claimant, Index, Key, Scope, Slot};
pub use route::Route;

#[derive(Clone, Default)]
pub struct Table {
    ingresses: OrdMap<Arc<ObjectName>, Arc<Rules>>,
    index: Index,
    /// The sums of [`Rules::cost`] and [`Rules::extras`] for each namespace.
    costs: OrdMap<String, (usize, usize)>,
    /// How many Ingresses use each feature. Requests skip the lookups for a feature whose count is
    /// zero.
    with_patterns: usize,
    with_canaries: usize,
    with_guards: usize,
    with_wildcards: usize,
    with_passthrough: usize,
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
        let extras = self.extras_of_others(name) + rules.as_ref().map_or(0, |rules| rules.extras);
        if cost == 0 {
            self.costs.remove(&name.namespace);
        } else {
            self.costs.insert(name.namespace.clone(), (cost, extras));
        }
        if let Some(old) = self.ingresses.remove(name) {
            self.count(&old, -1);
            self.index.remove(&old);
        }
        if let Some(new) = rules.map(Arc::new) {
            self.count(&new, 1);
            self.index.insert(&new);
            self.ingresses.insert(new.name.clone(), new);
        }
        true
    }

    fn count(&mut self, rules: &Rules, step: isize) {
        let items = || rules.items.iter();
        for (count, applies) in [
            (
                &mut self.with_patterns,
                items().any(|item| matches!(item.kind, Kind::Pattern(..))),
            ),
            (
                &mut self.with_wildcards,
                items().any(|item| item.host.starts_with('*')),
            ),
            (&mut self.with_canaries, rules.options.canary().is_some()),
            (&mut self.with_guards, rules.has_guards()),
            (&mut self.with_passthrough, rules.options.passes_tls()),
        ] {
            if applies {
                *count = count.saturating_add_signed(step);
            }
        }
    }

    pub fn get(&self, name: &ObjectName) -> Option<&Arc<Rules>> {
        self.ingresses.get(name)
    }

    /// How much of its budget a namespace uses.
    pub(crate) fn cost(&self, namespace: &str) -> usize {
        self.costs.get(namespace).map_or(0, |costs| costs.0)
    }

    /// How much of the budget the other Ingresses of its namespace use.
    pub fn cost_of_others(&self, name: &ObjectName) -> usize {
        self.cost(&name.namespace) - self.get(name).map_or(0, |rules| rules.cost)
    }

    /// As [`Table::cost_of_others`], for the budget for snippets and aliases.
    pub fn extras_of_others(&self, name: &ObjectName) -> usize {
        let all = self.costs.get(&name.namespace).map_or(0, |costs| costs.1);
        all - self.get(name).map_or(0, |rules| rules.extras)
    }

    /// The Ingresses, sorted by namespace and name.
    pub fn ingresses(&self) -> impl Iterator<Item = &Arc<Rules>> {
        self.ingresses.values()
    }

    pub fn route(&self, host: &str, path: &str) -> Option<&Backend> {
        self.find(host, path).map(|route| route.backend)
    }

    /// Finds the rule for a request. `host` is in lower case and has no port. `path` is in
    /// [normal](caravel_gateway::path::normal) form.
    pub fn find(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let found = self
            .shortcut(host, path)
            .or_else(|| self.matched(host, path))?;
        let guards = Slot::Guards(&found.backend.ingress.namespace);
        if self.with_guards == 0 || self.index.first(guards).is_none() {
            return Some(found);
        }
        Some(self.guard(found, host, path))
    }

    /// A host whose owner has no route for it falls back to its wildcard, and then to the rules without a host. Only the rules of
    /// the owner and of the namespaces with which it shares the host count, because the request comes with the host's cookies.
    fn matched(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let mut closest = None;
        for claimant in self.named(host) {
            let owner = *closest.get_or_insert(claimant);
            let (host, named) = (&*claimant.item.host, &*owner.item.host);
            let admits = |namespace: &str| self.is_open_to(&owner, namespace);
            let alone = [owner.namespace()];
            let is_alone = alone == [claimant.namespace()] && self.sharing(&claimant).is_none();
            let admitted = (!is_alone).then(|| {
                let mut users = self.users(claimant);
                users.retain(|user| admits(user));
                users
            });
            let users = admitted.as_deref().unwrap_or(&alone);
            if let Some(route) = self.match_path(users, host, path) {
                return Some(Route { named, ..route });
            }
            let alias = self.alias(claimant);
            if let Some(alias) = alias.filter(|alias| admits(alias.namespace())) {
                return self
                    .follow(alias, path)
                    .filter(|route| host == named || admits(&route.backend.ingress.namespace));
            }
            if users.iter().any(|user| {
                self.index
                    .first(Slot::Routed(Scope::new(user, host)))
                    .is_some()
            }) {
                return self
                    .default_of(users, host)
                    .map(|route| Route { named, ..route });
            }
        }
        let route = self.match_hostless(closest, path)?;
        let named = closest.map_or("", |owner| &*owner.item.host);
        Some(Route { named, ..route })
    }

    /// Matches the hostless rules. `owner` owns the request's host, and its own rule replaces a
    /// winner from a namespace that it does not share the host with.
    fn match_hostless<'a>(&'a self, owner: Option<Claimant<'a>>, path: &str) -> Option<Route<'a>> {
        let select = |slot: Key, winner: Option<Claimant<'a>>| {
            let Some(owner) = owner else {
                return winner;
            };
            let is_own = |rule: &Claimant<'_>| rule.namespace() == owner.namespace();
            winner
                .filter(|winner| self.is_open_to(&owner, winner.namespace()))
                .or_else(|| self.index.contenders(slot).find(is_own))
        };
        let mut prefixes = self.prefixes(path);
        let exact = Key::from(Slot::Exact(Scope::HOSTLESS, path));
        let exact = select(exact, self.winner(exact, &prefixes));
        if owner.is_some() {
            let winners = std::mem::take(&mut prefixes);
            for slot in Scope::HOSTLESS.prefixes(path) {
                let winner = winners.iter().find(|winner| winner.key == slot);
                prefixes.extend(select(slot, winner.copied()));
            }
        }
        let covers = exact.into_iter().chain(prefixes.into_iter().rev());
        self.search_hostless(covers, path).or_else(|| {
            let slot = Key::from(Slot::Default(Scope::HOSTLESS));
            select(slot, self.index.first(slot))?.route(self)
        })
    }

    fn match_path(&self, users: &[&str], host: &str, path: &str) -> Option<Route<'_>> {
        if users.iter().any(|user| self.has_patterns(user, host)) {
            return self.search_host(users, host, path);
        }
        self.route_in(&users.iter().map(|user| Scope::new(user, host)), path)?
            .route(self)
    }

    /// The route for a request that matches no path of its host. The first of `users` is the owner.
    fn default_of(&self, users: &[&str], host: &str) -> Option<Route<'_>> {
        let owner = *users.first()?;
        let unmatched = |has_paths| {
            self.index
                .first(Slot::Unmatched(Scope::new(owner, host), has_paths))
        };
        // Another namespace must not get this host's cookies.
        let hostless = || {
            self.index
                .first(Slot::Default(Scope::HOSTLESS))
                .filter(|default| default.namespace() == owner)
        };
        let default = users
            .iter()
            .find_map(|user| self.index.first(Slot::Default(Scope::new(user, host))));
        default
            .or_else(|| unmatched(false))
            .or_else(hostless)
            .or_else(|| unmatched(true))?
            .route(self)
    }

    /// The TLS Secret that the host's owner gave for it.
    pub fn secret(&self, host: &str) -> Option<&ObjectName> {
        let mut named = self.named(host).peekable();
        let namespace = named.peek()?.namespace();
        let mut own = named.filter(|owner| owner.namespace() == namespace);
        own.find_map(|owner| self.secret_in(Scope::new(namespace, &owner.item.host)))
    }

    /// Whether a request that `namespace` serves is for a host with a TLS Secret. For an IP address, only its own Secrets count.
    pub fn has_secret(&self, namespace: &str, host: &str) -> bool {
        if is_address(host) {
            return self.secret_in(Scope::new(namespace, host)).is_some();
        }
        self.secret(host).is_some()
    }

    /// The Secret for hosts that have none of their own.
    pub fn default_secret(&self) -> Option<&ObjectName> {
        self.secret_in(Scope::HOSTLESS)
    }

    /// The owner of the host itself, then that of its wildcard. An IP address has none, although `tls` can name one.
    fn named(&self, host: &str) -> impl Iterator<Item = Claimant<'_>> {
        let name = Some(host).filter(|host| !is_address(host));
        let wildcard = std::iter::once_with(move || self.wildcard(name?));
        let owner = name.and_then(|name| self.owner(name));
        owner.into_iter().chain(wildcard.flatten())
    }

    /// The exact match or else the longest prefix. Of equal matches, the earlier scope wins.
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
            // The certificate of an alias that is ignored.
            _ if first.rank == Rank::LAST && self.has_own_rules(scope) => None,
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
mod host_tests;
#[cfg(test)]
mod isolation_tests;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod snippet_tests;
#[cfg(test)]
mod tests;
