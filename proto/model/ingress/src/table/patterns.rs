//! Routes requests on a host that has rules with regular expressions. As in ingress-nginx, case is
//! ignored, and the matching rule with the longest path text wins.
//!
//! That order applies only within one namespace. Several namespaces can share a host, and one of
//! them could otherwise take all requests of the others with a very long expression. So between
//! namespaces, an expression counts only as the prefix that its leading literal segments form:
//!
//! ```text
//! namespace a has /shop, and namespace b has /(.*){1,9}, which counts as /
//! a request for /shop/cart goes to a
//! ```
//!
//! `Table` is the routing table. Its index finds the Ingresses of a namespace and host:
//! `Slot::Patterns` those with regular expressions, and `Slot::Routed` those with any path. Each
//! result is a `Claimant`, and each of its rules is an `Item`. A *hostless* rule has the empty host
//! `ANY`.

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::{CpuBudget, CpuBudgets, is_literal};

use super::Table;
use super::index::{Claimant, Scope, Slot};
use super::route::Route;
use crate::options::path_pattern::starts_with;
use crate::rules::{ANY, Item, Kind};

impl Table {
    pub(super) fn has_patterns(&self, namespace: &str, host: &str) -> bool {
        self.pattern_ingress_count > 0
            && self
                .index
                .first(Slot::Patterns(Scope::in_namespace(namespace, host)))
                .is_some()
    }

    /// Searches the rules that each of `namespaces` has on a host. Each namespace gets its own CPU
    /// budget for regular expressions. If two matches are equally specific, the one from the first
    /// namespace wins.
    pub(super) fn search_host(
        &self,
        namespaces: &[&str],
        host: &str,
        path: &str,
    ) -> Option<Route<'_>> {
        let mut budgets = CpuBudgets::default();
        let found = Vec::from_iter(namespaces.iter().filter_map(|namespace| {
            budgets.charge(*namespace, |cpu_budget| {
                self.search(namespace, host, path, cpu_budget)
            })
        }));
        let bytes = decoded(path);
        // If an expression could not be evaluated, the search returns its route anyway, marked to
        // refuse the request. That expression may be for an unrelated path, so prefer the routes
        // whose literal prefix matches.
        let specificity = |route: &Route<'_>| {
            (
                starts_with(&bytes, route.path()),
                matches!(route.item.kind, Kind::Exact(..)),
                route.path().len(),
            )
        };
        found.into_iter().rev().max_by_key(specificity)
    }

    /// Searches the hostless rules. `candidates` are the rules whose literal prefix matches the
    /// path, the most specific first. Their namespaces are searched in that order.
    pub(super) fn search_hostless<'a>(
        &'a self,
        candidates: impl Iterator<Item = Claimant<'a>>,
        path: &str,
    ) -> Option<Route<'a>> {
        let mut searched = Vec::new();
        for candidate in candidates {
            let namespace = candidate.namespace();
            if !self.has_patterns(namespace, ANY) {
                return candidate.route(self);
            }
            if !searched.contains(&namespace) {
                searched.push(namespace);
                if let Some(route) = self.search(namespace, ANY, path, &mut CpuBudget::default()) {
                    return Some(route);
                }
            }
        }
        None
    }

    fn search(
        &self,
        namespace: &str,
        host: &str,
        raw_path: &str,
        cpu_budget: &mut CpuBudget,
    ) -> Option<Route<'_>> {
        let path = decoded(raw_path);
        let mut best: Option<Route<'_>> = None;
        for claimant in self
            .index
            .all(Slot::Routed(Scope::in_namespace(namespace, host)))
        {
            for item in claimant
                .rules
                .items
                .iter()
                .filter(|item| *item.host == *host)
            {
                if best.is_some_and(|best| precedence(item) <= precedence(best.item)) {
                    continue;
                }
                let matches = match &item.kind {
                    Kind::Exact(text, _) => Ok(path.eq_ignore_ascii_case(&decoded(text))),
                    Kind::Prefix(text, _) => Ok(starts_with(&path, text)
                        && path
                            .get(decoded(text).len())
                            .is_none_or(|next| *next == b'/')),
                    Kind::Pattern(pattern, _) => pattern
                        .captures(&path, cpu_budget)
                        .map(|groups| groups.is_some()),
                    _ => Ok(false),
                };
                if matches != Ok(false) {
                    let refusal = matches.err();
                    best = Route::new(self, claimant.rules, item)
                        .map(|route| Route { refusal, ..route });
                }
            }
        }
        best
    }
}

/// The sort key of a rule within a namespace. The highest key wins, and the oldest rule wins a tie.
/// An exact path beats any other kind, and then a longer path beats a shorter one. The length of a
/// prefix includes a trailing slash.
fn precedence(item: &Item) -> (bool, usize, &str) {
    match &item.kind {
        Kind::Exact(text, _) => (true, 0, text),
        Kind::Prefix(text, _) if text.is_empty() => (false, 1, "/"),
        Kind::Prefix(text, _) => (false, decoded(text).len() + 1, text),
        Kind::Pattern(pattern, _) => {
            let text = &*pattern.text;
            (
                false,
                decoded(text).len() + usize::from(is_literal(text) && !text.ends_with('/')),
                text,
            )
        }
        _ => (false, 0, ""),
    }
}
