//! The routing table of all Ingresses. [`Table::find`] routes a request. The time for an update
//! depends only on the size of the Ingress that changed. Clones of the table share memory.
//!
//! An Ingress is compiled into [`Rules`], a list of *items*, such as one host or one path. The
//! [`Index`] files each item under the [`Slot`] that it competes for, where it is a [`Claimant`].
//! The *winner* of a slot is normally its earliest claimant. A slot named `With...` only lists the
//! Ingresses that have some property. A [`Key`] is the hash of a slot, and a [`Scope`] is a host
//! within one namespace.
//!
//! The *owner* of a host is the namespace of its winner. If `shop/web` names `a.test` before
//! `blog/web` does, then `shop` owns that host, and the rules of `blog` are served there only if
//! `shop` shares it. Owners are worked out for each request, so the order of updates does not
//! matter.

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
mod tls;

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
        let guards = Slot::WithAnyGuard(&found.backend.ingress.namespace);
        if self.guarded_ingress_count == 0 || self.index.first(guards).is_none() {
            return Some(found);
        }
        Some(self.apply_guards(found, host, path))
    }

    pub fn route(&self, host: &str, path: &str) -> Option<&Backend> {
        self.find(host, path).map(|route| route.backend)
    }

    /// Finds the matching rule, before guards are applied. A request for `a.test` tries three
    /// levels, and moves on only if a level has no routes:
    ///
    /// 1. the rules for `a.test`,
    /// 2. the rules for `*.test`,
    /// 3. the *hostless* rules, which name no host.
    ///
    /// The request belongs to the winner of `a.test` or, without one, of `*.test`
    /// (`request_winner`). It carries the host's cookies, so at every level it may reach only that
    /// winner's namespace, and the namespaces that the host is shared with.
    fn full_lookup(&self, request_host: &str, path: &str) -> Option<Route<'_>> {
        let mut first_winner = None;
        for level_winner in self.winners_of_host_and_wildcard(request_host) {
            let request_winner = *first_winner.get_or_insert(level_winner);
            // After a fallback from `a.test` to `*.test`, `level_host` is `*.test` and
            // `matched_host` is still `a.test`. Otherwise the two are equal.
            let level_host = &*level_winner.item.host;
            let matched_host = &*request_winner.item.host;
            let may_reach = |namespace: &str| self.is_open_to(&request_winner, namespace);
            // List the namespaces that this level serves and the request may reach. In the usual
            // case the host is not shared, and no list is allocated.
            let only_owner = [request_winner.namespace()];
            let is_unshared = request_winner.namespace() == level_winner.namespace()
                && self.sharing_ingress(&level_winner).is_none();
            let mut reachable;
            let namespaces: &[&str] = if is_unshared {
                &only_owner
            } else {
                reachable = self.served_namespaces(level_winner);
                reachable.retain(|namespace| may_reach(namespace));
                &reachable
            };
            if let Some(route) = self.match_path(namespaces, level_host, path) {
                return Some(Route {
                    matched_host,
                    ..route
                });
            }
            // An annotation can make this host an alias, which is routed by another host's rules.
            let alias = self.find_alias(level_winner);
            if let Some(alias) = alias.filter(|alias| may_reach(alias.namespace())) {
                // After a fallback to the wildcard, the alias must not lead the request to a
                // namespace that it may not reach.
                return self.follow_alias(alias, path).filter(|route| {
                    level_host == matched_host || may_reach(&route.backend.ingress.namespace)
                });
            }
            // If the host has routes but none matched, do not fall back to the next level.
            let has_routes = namespaces.iter().any(|namespace| {
                self.index
                    .first(Slot::WithRoutes(Scope::competing(namespace, level_host)))
                    .is_some()
            });
            if has_routes {
                return self
                    .default_route(namespaces, level_host)
                    .map(|route| Route {
                        matched_host,
                        ..route
                    });
            }
        }
        let route = self.match_hostless(first_winner, path)?;
        let matched_host = first_winner.map_or("", |winner| &*winner.item.host);
        Some(Route {
            matched_host,
            ..route
        })
    }

    /// The winner of the host itself, and then the winner of its wildcard. An IP address has none,
    /// even if an Ingress lists it under `tls`.
    fn winners_of_host_and_wildcard(&self, host: &str) -> impl Iterator<Item = Claimant<'_>> {
        let name = Some(host).filter(|host| !is_address(host));
        // The wildcard is looked up only if the caller gets that far.
        let wildcard = std::iter::once_with(move || self.winner_of_wildcard(name?));
        let exact = name.and_then(|name| self.winner_of_host(name));
        exact.into_iter().chain(wildcard.flatten())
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
            .map(|namespace| Scope::competing(namespace, host));
        self.match_literal_path(&scopes, path)?.route(self)
    }

    /// Finds the exact match for `path`, or else the longest prefix. If scopes match equally well,
    /// the first of them wins.
    fn match_literal_path<'a>(
        &self,
        scopes: &(impl DoubleEndedIterator<Item = Scope<'a>> + Clone),
        path: &str,
    ) -> Option<Claimant<'_>> {
        let exact = |scope| self.index.first(Slot::Exact(scope, path));
        let longest_prefix = || {
            // The scopes are reversed, because `max_by_key` returns the last of equal elements.
            let slots = scopes
                .clone()
                .rev()
                .flat_map(|scope| scope.prefix_keys(path));
            let matches = slots.filter_map(|slot| self.index.first(slot));
            matches.max_by_key(|prefix| prefix.item.literal_path().map(str::len))
        };
        scopes.clone().find_map(exact).or_else(longest_prefix)
    }

    /// The route for a request that matches no path of its host. The first of `namespaces` is the
    /// host's owner. A *catch-all* is a route without a Service. The order of preference is:
    ///
    /// 1. The host's default backend.
    /// 2. The catch-all of an Ingress without paths, which exists to respond for this very host,
    ///    for example with a redirect.
    /// 3. The hostless default backend.
    /// 4. The catch-all of an Ingress with paths, which exists only so that its `server-snippet`
    ///    runs before the request gets 404.
    fn default_route(&self, namespaces: &[&str], host: &str) -> Option<Route<'_>> {
        let owner = *namespaces.first()?;
        let catch_all = |has_paths| {
            self.index
                .first(Slot::CatchAll(Scope::competing(owner, host), has_paths))
        };
        // Use the hostless default backend only if it is the owner's. Another namespace must not
        // get this host's cookies.
        let hostless_default = || {
            self.index
                .first(Slot::Default(Scope::HOSTLESS))
                .filter(|default| default.namespace() == owner)
        };
        let host_default = namespaces.iter().find_map(|namespace| {
            self.index
                .first(Slot::Default(Scope::competing(namespace, host)))
        });
        let catch_all_without_paths = || catch_all(false);
        let catch_all_with_paths = || catch_all(true);
        let chosen = host_default
            .or_else(catch_all_without_paths)
            .or_else(hostless_default)
            .or_else(catch_all_with_paths)?;
        chosen.route(self)
    }

    /// Matches the hostless rules: the exact path, then the prefixes from the longest, and then the
    /// default backend. `host_winner` is the winner of the request's host, if an Ingress names it.
    ///
    /// All namespaces compete for hostless paths. The earliest claimant of `/a/b` wins, unless
    /// another namespace has reserved that path with an earlier prefix such as `/a`.
    fn match_hostless<'a>(
        &'a self,
        host_winner: Option<Claimant<'a>>,
        path: &str,
    ) -> Option<Route<'a>> {
        // Returns the slot's winner if the request may reach its namespace. Otherwise it returns
        // the rule that the host's owner has in that slot, if any.
        let reachable_rule = |slot: Key, slot_winner: Option<Claimant<'a>>| {
            let Some(host_winner) = host_winner else {
                return slot_winner;
            };
            let is_own = |rule: &Claimant<'_>| rule.namespace() == host_winner.namespace();
            slot_winner
                .filter(|winner| self.is_open_to(&host_winner, winner.namespace()))
                .or_else(|| self.index.distinct_claimants(slot).find(is_own))
        };
        // The shortest prefix comes first.
        let mut prefix_winners = self.winners_of_prefixes(path);
        let exact_slot = Key::from(Slot::Exact(Scope::HOSTLESS, path));
        let exact = reachable_rule(exact_slot, self.winner_of_slot(exact_slot, &prefix_winners));
        if host_winner.is_some() {
            // Replace each winner by the reachable rule. Without an owner, the two are the same.
            let winners = std::mem::take(&mut prefix_winners);
            for slot in Scope::HOSTLESS.prefix_keys(path) {
                let slot_winner = winners.iter().find(|winner| winner.key == slot);
                prefix_winners.extend(reachable_rule(slot, slot_winner.copied()));
            }
        }
        let candidates = exact.into_iter().chain(prefix_winners.into_iter().rev());
        self.search_hostless(candidates, path).or_else(|| {
            let slot = Key::from(Slot::Default(Scope::HOSTLESS));
            reachable_rule(slot, self.index.first(slot))?.route(self)
        })
    }

    /// Builds a table. Ingresses of other classes are ignored.
    pub fn build<'a>(ingresses: impl IntoIterator<Item = &'a Ingress>) -> Self {
        let mut table = Self::default();
        for ingress in ingresses.into_iter().filter_map(Rules::of) {
            table.set(&ingress.name.clone(), Some(ingress));
        }
        table
    }

    /// Adds, replaces or removes an Ingress. Returns whether that changed anything.
    pub fn set(&mut self, name: &ObjectName, ingress: Option<Rules>) -> bool {
        if self.get(name).map(Arc::as_ref) == ingress.as_ref() {
            return false;
        }
        let cost = self.cost_of_others(name) + ingress.as_ref().map_or(0, |ingress| ingress.cost);
        let extras =
            self.extras_of_others(name) + ingress.as_ref().map_or(0, |ingress| ingress.extras);
        if cost == 0 {
            self.costs.remove(&name.namespace);
        } else {
            self.costs.insert(name.namespace.clone(), (cost, extras));
        }
        if let Some(old) = self.ingresses.remove(name) {
            self.add_to_feature_counts(&old, -1);
            self.index.remove(&old);
        }
        if let Some(new) = ingress.map(Arc::new) {
            self.add_to_feature_counts(&new, 1);
            self.index.insert(&new);
            self.ingresses.insert(new.name.clone(), new);
        }
        true
    }

    /// Adds `step`, which is 1 or -1, to the count of each feature that the Ingress uses.
    fn add_to_feature_counts(&mut self, ingress: &Rules, step: isize) {
        let items = || ingress.items.iter();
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
                ingress.options.canary().is_some(),
            ),
            (&mut self.guarded_ingress_count, ingress.has_guards()),
            (
                &mut self.passthrough_ingress_count,
                ingress.options.ssl_passthrough(),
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
        self.cost(&name.namespace) - self.get(name).map_or(0, |ingress| ingress.cost)
    }

    /// As [`Table::cost_of_others`], for the budget for snippets and aliases.
    pub fn extras_of_others(&self, name: &ObjectName) -> usize {
        let all = self
            .costs
            .get(&name.namespace)
            .map_or(0, |&(_, extras)| extras);
        all - self.get(name).map_or(0, |ingress| ingress.extras)
    }

    /// The Ingresses, sorted by namespace and name.
    pub fn ingresses(&self) -> impl Iterator<Item = &Arc<Rules>> {
        self.ingresses.values()
    }

    /// The TLS Secret that the host's owner has configured for the host or for its wildcard.
    pub fn secret(&self, host: &str) -> Option<&ObjectName> {
        let mut winners = self.winners_of_host_and_wildcard(host).peekable();
        let namespace = winners.peek()?.namespace();
        let mut own = winners.filter(|winner| winner.namespace() == namespace);
        own.find_map(|winner| self.secret_in(Scope::competing(namespace, &winner.item.host)))
    }

    /// Whether a request that `namespace` serves is for a host with a TLS Secret. If the host is an
    /// IP address, only the Secrets of `namespace` count.
    pub fn has_secret(&self, namespace: &str, host: &str) -> bool {
        if is_address(host) {
            return self.secret_in(Scope::competing(namespace, host)).is_some();
        }
        self.secret(host).is_some()
    }

    /// The Secret for hosts that have none of their own.
    pub fn default_secret(&self) -> Option<&ObjectName> {
        self.secret_in(Scope::HOSTLESS)
    }

    fn secret_in(&self, scope: Scope<'_>) -> Option<&ObjectName> {
        let first = self.index.first(Slot::Certificate(scope))?;
        match first.item.kind {
            // `Rank::LAST` marks the certificate of a host alias. An alias is ignored on a host
            // that has rules of its own, and so is the alias's certificate.
            _ if first.rank == Rank::LAST && self.has_own_rules(scope) => None,
            Kind::Certificate(index) => first.ingress.secrets.get(index),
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
