//! The routing table of all Ingresses. [`Table::find`] routes a request. The time for an update
//! depends only on the size of the Ingress that changed. Clones of the table share memory.
//!
//! The *owner* of a host is the namespace that first named the host in an Ingress. The owner can
//! share the host with other namespaces, whose rules are then served too. The table stores no
//! owners, but works them out for each request, so the order of updates does not matter.
//!
//! The [`Index`] maps a [`Slot`], such as a host or one path on a host, to the Ingresses that want
//! it. Each of those is a [`Claimant`], and `Index::first` returns the earliest one.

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

use crate::rules::{Backend, Kind, Rules};
use crate::tenancy::claims::Rank;
use index::{Claimant, Index, Key, Scope, Slot};
pub use route::Route;

#[derive(Clone, Default)]
pub struct Table {
    ingresses: OrdMap<Arc<ObjectName>, Arc<Rules>>,
    index: Index,
    /// How much each namespace uses of its two memory budgets. The first is for rules
    /// ([`Rules::cost`]), and the second for nginx snippets and host aliases ([`Rules::extras`]).
    costs: OrdMap<String, (usize, usize)>,
    /// How many Ingresses use each feature. Requests skip the lookups for a feature whose count is
    /// zero.
    pattern_ingress_count: usize,
    canary_ingress_count: usize,
    /// A *guard* is an annotation that restricts access.
    guarded_ingress_count: usize,
    wildcard_ingress_count: usize,
    passthrough_ingress_count: usize,
}

impl Table {
    /// Builds a table. Ingresses of other classes are ignored.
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
            self.add_to_feature_counts(&old, -1);
            self.index.remove(&old);
        }
        if let Some(new) = rules.map(Arc::new) {
            self.add_to_feature_counts(&new, 1);
            self.index.insert(&new);
            self.ingresses.insert(new.name.clone(), new);
        }
        true
    }

    /// Adds `step`, which is 1 or -1, to the count of each feature that the Ingress uses.
    fn add_to_feature_counts(&mut self, rules: &Rules, step: isize) {
        let items = || rules.items.iter();
        for (count, applies) in [
            (
                &mut self.pattern_ingress_count,
                items().any(|item| matches!(item.kind, Kind::Pattern(..))),
            ),
            (
                &mut self.wildcard_ingress_count,
                items().any(|item| item.host.starts_with('*')),
            ),
            (
                &mut self.canary_ingress_count,
                rules.options.canary().is_some(),
            ),
            (&mut self.guarded_ingress_count, rules.has_guards()),
            (
                &mut self.passthrough_ingress_count,
                rules.options.ssl_passthrough(),
            ),
        ] {
            if applies {
                *count = count.saturating_add_signed(step);
            }
        }
    }

    pub fn get(&self, name: &ObjectName) -> Option<&Arc<Rules>> {
        self.ingresses.get(name)
    }

    /// How much of its budget for rules a namespace uses.
    pub(crate) fn cost(&self, namespace: &str) -> usize {
        self.costs.get(namespace).map_or(0, |&(cost, _)| cost)
    }

    /// How much of the budget is used by the namespace's Ingresses other than `name`.
    pub fn cost_of_others(&self, name: &ObjectName) -> usize {
        self.cost(&name.namespace) - self.get(name).map_or(0, |rules| rules.cost)
    }

    /// As [`Table::cost_of_others`], for the budget for snippets and aliases.
    pub fn extras_of_others(&self, name: &ObjectName) -> usize {
        let all = self
            .costs
            .get(&name.namespace)
            .map_or(0, |&(_, extras)| extras);
        all - self.get(name).map_or(0, |rules| rules.extras)
    }

    /// The Ingresses, sorted by namespace and name.
    pub fn ingresses(&self) -> impl Iterator<Item = &Arc<Rules>> {
        self.ingresses.values()
    }

    pub fn route(&self, host: &str, path: &str) -> Option<&Backend> {
        self.find(host, path).map(|route| route.backend)
    }

    /// Finds the rule for a request. `host` is in lower case and has no port. `path` must be
    /// [normalized](caravel_gateway::path::normal).
    ///
    /// 1. `fast_lookup` finds the rule if one small Ingress has the host to itself. Otherwise
    ///    `full_lookup` does.
    /// 2. If an Ingress in the rule's namespace has annotations that restrict access,
    ///    `apply_guards` may refuse the request, or route it to a restricted rule instead.
    pub fn find(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let found = self
            .fast_lookup(host, path)
            .or_else(|| self.full_lookup(host, path))?;
        let guards = Slot::Guards(&found.backend.ingress.namespace);
        if self.guarded_ingress_count == 0 || self.index.first(guards).is_none() {
            return Some(found);
        }
        Some(self.apply_guards(found, host, path))
    }

    /// Finds the matching rule, before guards are applied. A request for `a.test` tries three
    /// levels, and moves on only if a level has no routes:
    ///
    /// 1. the rules for `a.test`,
    /// 2. the rules for `*.test`,
    /// 3. the *hostless* rules, which name no host, in `match_hostless`.
    ///
    /// The request belongs to the owner of `a.test` or, without one, of `*.test` (`request_owner`).
    /// The request carries the host's cookies, so at every level it may reach only that namespace,
    /// and the namespaces that the host is shared with.
    fn full_lookup(&self, host: &str, path: &str) -> Option<Route<'_>> {
        let mut first_owner = None;
        for level_owner in self.host_owners(host) {
            let request_owner = *first_owner.get_or_insert(level_owner);
            // After a fallback from `a.test` to `*.test`, `level_host` is `*.test` and
            // `ingress_host` is still `a.test`. Otherwise the two are equal.
            let level_host = &*level_owner.item.host;
            let ingress_host = &*request_owner.item.host;
            let admits = |namespace: &str| self.is_open_to(&request_owner, namespace);
            // List the namespaces that this level serves and the request may reach. In the usual
            // case the host is not shared, and no list is allocated.
            let only_owner = [request_owner.namespace()];
            let is_unshared = request_owner.namespace() == level_owner.namespace()
                && self.sharing(&level_owner).is_none();
            let mut admitted;
            let namespaces: &[&str] = if is_unshared {
                &only_owner
            } else {
                admitted = self.served_namespaces(level_owner);
                admitted.retain(|namespace| admits(namespace));
                &admitted
            };
            if let Some(route) = self.match_path(namespaces, level_host, path) {
                return Some(Route {
                    ingress_host,
                    ..route
                });
            }
            // An annotation can make this host an alias, which is routed by another host's rules.
            let alias = self.alias(level_owner);
            if let Some(alias) = alias.filter(|alias| admits(alias.namespace())) {
                // After a fallback to the wildcard, the alias must not lead the request to a
                // namespace that it may not reach.
                return self.follow_alias(alias, path).filter(|route| {
                    level_host == ingress_host || admits(&route.backend.ingress.namespace)
                });
            }
            // If the host has routes but none matched, do not fall back to the next level.
            let has_routes = namespaces.iter().any(|namespace| {
                self.index
                    .first(Slot::Routed(Scope::new(namespace, level_host)))
                    .is_some()
            });
            if has_routes {
                return self.default_of(namespaces, level_host).map(|route| Route {
                    ingress_host,
                    ..route
                });
            }
        }
        let route = self.match_hostless(first_owner, path)?;
        let ingress_host = first_owner.map_or("", |owner| &*owner.item.host);
        Some(Route {
            ingress_host,
            ..route
        })
    }

    /// Matches the hostless rules: the exact path, then the prefixes from the longest, and then the
    /// default backend. `owner` is the owner of the request's host, if it has one.
    fn match_hostless<'a>(&'a self, owner: Option<Claimant<'a>>, path: &str) -> Option<Route<'a>> {
        // `winner` is the rule that a slot normally routes to. If the request may not reach that
        // rule's namespace, `select` returns the owner's own rule in the slot instead, if any.
        let select = |slot: Key, winner: Option<Claimant<'a>>| {
            let Some(owner) = owner else {
                return winner;
            };
            let is_own = |rule: &Claimant<'_>| rule.namespace() == owner.namespace();
            winner
                .filter(|winner| self.is_open_to(&owner, winner.namespace()))
                .or_else(|| self.index.distinct_claimants(slot).find(is_own))
        };
        // These are the winners of the prefixes that match the path, the shortest first.
        let mut prefixes = self.prefixes(path);
        let exact = Key::from(Slot::Exact(Scope::HOSTLESS, path));
        let exact = select(exact, self.winner(exact, &prefixes));
        if owner.is_some() {
            // Pass each prefix through `select` too. Without an owner, that would change nothing.
            let winners = std::mem::take(&mut prefixes);
            for slot in Scope::HOSTLESS.prefixes(path) {
                let winner = winners.iter().find(|winner| winner.key == slot);
                prefixes.extend(select(slot, winner.copied()));
            }
        }
        let candidates = exact.into_iter().chain(prefixes.into_iter().rev());
        self.search_hostless(candidates, path).or_else(|| {
            let slot = Key::from(Slot::Default(Scope::HOSTLESS));
            select(slot, self.index.first(slot))?.route(self)
        })
    }

    /// Matches the paths that `namespaces` have on a host. Literal paths are looked up in the
    /// index. If the host has regular expressions, its rules are tried one by one instead.
    fn match_path(&self, namespaces: &[&str], host: &str, path: &str) -> Option<Route<'_>> {
        if namespaces
            .iter()
            .any(|namespace| self.has_patterns(namespace, host))
        {
            return self.search_host(namespaces, host, path);
        }
        let scopes = namespaces
            .iter()
            .map(|namespace| Scope::new(namespace, host));
        self.route_in(&scopes, path)?.route(self)
    }

    /// The route for a request that matches no path of its host. The first of `namespaces` is the
    /// host's owner.
    fn default_of(&self, namespaces: &[&str], host: &str) -> Option<Route<'_>> {
        let owner = *namespaces.first()?;
        // A catch-all is a placeholder route without a Service. An Ingress gets one for a host that
        // it names without any paths. With a restrictive nginx snippet, the Ingress also gets one
        // for a host with paths (`has_paths`).
        let catch_all = |has_paths| {
            self.index
                .first(Slot::Unmatched(Scope::new(owner, host), has_paths))
        };
        // Use the hostless default backend only if it is the owner's. Another namespace must not
        // get this host's cookies.
        let hostless = || {
            self.index
                .first(Slot::Default(Scope::HOSTLESS))
                .filter(|default| default.namespace() == owner)
        };
        let default = namespaces
            .iter()
            .find_map(|namespace| self.index.first(Slot::Default(Scope::new(namespace, host))));
        let catch_all_without_paths = || catch_all(false);
        let catch_all_with_paths = || catch_all(true);
        let chosen = default
            .or_else(catch_all_without_paths)
            .or_else(hostless)
            .or_else(catch_all_with_paths)?;
        chosen.route(self)
    }

    /// The TLS Secret that the host's owner has configured for the host or for its wildcard.
    pub fn secret(&self, host: &str) -> Option<&ObjectName> {
        let mut owners = self.host_owners(host).peekable();
        let namespace = owners.peek()?.namespace();
        let mut own = owners.filter(|owner| owner.namespace() == namespace);
        own.find_map(|owner| self.secret_in(Scope::new(namespace, &owner.item.host)))
    }

    /// Whether a request that `namespace` serves is for a host with a TLS Secret. If the host is an
    /// IP address, only the Secrets of `namespace` count.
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

    /// The owner of the host itself, and then the owner of its wildcard. An IP address has no
    /// owner, even if an Ingress lists it under `tls`.
    fn host_owners(&self, host: &str) -> impl Iterator<Item = Claimant<'_>> {
        let name = Some(host).filter(|host| !is_address(host));
        // The wildcard is looked up only if the caller gets that far.
        let wildcard = std::iter::once_with(move || self.wildcard(name?));
        let owner = name.and_then(|name| self.owner(name));
        owner.into_iter().chain(wildcard.flatten())
    }

    /// Finds the exact match for `path`, or else the longest prefix. A scope is a host within one
    /// namespace. If scopes match equally well, the first of them wins.
    fn route_in<'a>(
        &self,
        scopes: &(impl DoubleEndedIterator<Item = Scope<'a>> + Clone),
        path: &str,
    ) -> Option<Claimant<'_>> {
        let exact = |scope| self.index.first(Slot::Exact(scope, path));
        let longest_prefix = || {
            // The scopes are reversed, because `max_by_key` returns the last of equal elements.
            let slots = scopes.clone().rev().flat_map(|scope| scope.prefixes(path));
            let matches = slots.filter_map(|slot| self.index.first(slot));
            matches.max_by_key(|prefix| prefix.item.path().map(str::len))
        };
        scopes.clone().find_map(exact).or_else(longest_prefix)
    }

    fn secret_in(&self, scope: Scope<'_>) -> Option<&ObjectName> {
        let first = self.index.first(Slot::Certificate(scope))?;
        match first.item.kind {
            // `Rank::LAST` marks the certificate of a host alias. An alias is ignored on a host
            // that has rules of its own, and so is the alias's certificate.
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
