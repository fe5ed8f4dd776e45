//! Routes requests on a host that has rules with regular expressions. As in ingress-nginx, case is
//! ignored, and the matching rule with the longest path text wins.
//!
//! That order applies only within one namespace. Several namespaces can share a host, and one of
//! them could otherwise take all requests of the others with a very long expression. So between
//! namespaces, only a rule's *literal prefix* is compared: its leading segments of plain text.
//!
//! ```text
//! namespace a has /shop, and namespace b has /(.*){1,9}, whose literal prefix is /
//! a request for /shop/cart goes to a
//! ```
//!
//! Each namespace has a CPU budget for a request. An expression that exceeds it counts as a match,
//! and its route refuses the request.
//!
//! The Ingresses come from lists in the table's index, such as `Slot::WithRoutes`. A list is for
//! one [`Scope`], a host within a namespace. Each [`Claimant`] on it has a compiled `ingress`,
//! whose `items` include its rules.

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::{CpuBudget, CpuBudgets, is_literal};

use super::Table;
use super::index::{Claimant, Scope, Slot};
use super::route::Route;
use crate::options::path_pattern::starts_with;
use crate::rules::{ANY, Item, Kind};

impl Table {
    /// Whether an Ingress of the namespace has a regular expression on the host.
    pub(super) fn has_patterns(&self, namespace: &str, host: &str) -> bool {
        self.pattern_ingress_count > 0
            && self
                .index
                .first(Slot::WithPatterns(Scope::in_namespace(namespace, host)))
                .is_some()
    }

    /// Tries every rule of one namespace on a host, and returns the matching rule with the highest
    /// [`precedence`].
    fn search_namespace(
        &self,
        namespace: &str,
        host: &str,
        raw_path: &str,
        cpu_budget: &mut CpuBudget,
    ) -> Option<Route<'_>> {
        let path = decoded(raw_path);
        let mut best: Option<Route<'_>> = None;
        let slot = Slot::WithRoutes(Scope::in_namespace(namespace, host));
        for claimant in self.index.all(slot) {
            let items = claimant.ingress.items.iter();
            for item in items.filter(|item| *item.host == *host) {
                // Spend no CPU time on a rule that cannot win.
                if best.is_some_and(|best| precedence(item) <= precedence(best.item)) {
                    continue;
                }
                let matches = match &item.kind {
                    Kind::Exact(text, _) => Ok(path.eq_ignore_ascii_case(&decoded(text))),
                    // A prefix must end at a segment boundary.
                    Kind::Prefix(text, _) => Ok(starts_with(&path, text)
                        && path
                            .get(decoded(text).len())
                            .is_none_or(|next| *next == b'/')),
                    Kind::Pattern(pattern, _) => pattern
                        .captures(&path, cpu_budget)
                        .map(|groups| groups.is_some()),
                    _ => Ok(false),
                };
                let refusal = match matches {
                    Ok(false) => continue,
                    Ok(true) => None,
                    // The expression could not be evaluated, so it counts as a match that refuses.
                    Err(refusal) => Some(refusal),
                };
                best = Route::new(self, claimant.ingress, item)
                    .map(|route| Route { refusal, ..route });
            }
        }
        best
    }

    /// Searches each of `namespaces` on a host, and returns the match with the longest literal
    /// prefix. An exact path beats a prefix, and the first namespace wins a tie.
    pub(super) fn search_host(
        &self,
        namespaces: &[&str],
        host: &str,
        path: &str,
    ) -> Option<Route<'_>> {
        let mut budgets = CpuBudgets::default();
        let best_of_each_namespace = Vec::from_iter(namespaces.iter().filter_map(|namespace| {
            budgets.with_budget_of(*namespace, |cpu_budget| {
                self.search_namespace(namespace, host, path, cpu_budget)
            })
        }));
        let decoded_path = decoded(path);
        // `route.path()` is the literal prefix. It can fail to match only if the expression was not
        // evaluated, as when it exceeds the budget. Such a route refuses the request, so it must
        // not beat a real match.
        let specificity = |route: &Route<'_>| {
            let prefix_matches = starts_with(&decoded_path, route.path());
            let is_exact = matches!(route.item.kind, Kind::Exact(..));
            (prefix_matches, is_exact, route.path().len())
        };
        // The order is reversed, because `max_by_key` returns the last of equal elements.
        best_of_each_namespace
            .into_iter()
            .rev()
            .max_by_key(specificity)
    }

    /// Searches the rules that name no host, which are indexed under the host `ANY`. `candidates`
    /// are the rules whose literal prefix matches the path, the most specific first. Their
    /// namespaces are searched in that order.
    pub(super) fn search_hostless<'a>(
        &'a self,
        candidates: impl Iterator<Item = Claimant<'a>>,
        path: &str,
    ) -> Option<Route<'a>> {
        let mut searched = Vec::new();
        for candidate in candidates {
            let namespace = candidate.namespace();
            // If the namespace has no expressions, the literal prefix is the candidate's whole
            // path, so the candidate matches. Otherwise search all of the namespace's rules, once.
            if !self.has_patterns(namespace, ANY) {
                return candidate.route(self);
            }
            if !searched.contains(&namespace) {
                searched.push(namespace);
                if let Some(route) =
                    self.search_namespace(namespace, ANY, path, &mut CpuBudget::default())
                {
                    return Some(route);
                }
            }
        }
        None
    }
}

/// The sort key of a rule within a namespace: whether it is exact, the length of its path, and the
/// path. The highest key wins, and the oldest rule wins a tie. The length of a prefix includes a
/// trailing slash, so the prefix `/api` has the length 5, and the expression `/a.*` has 4.
fn precedence(item: &Item) -> (bool, usize, &str) {
    match &item.kind {
        Kind::Exact(text, _) => (true, 0, text),
        Kind::Prefix(text, _) if text.is_empty() => (false, 1, "/"),
        Kind::Prefix(text, _) => (false, decoded(text).len() + 1, text),
        Kind::Pattern(pattern, _) => {
            let text = &*pattern.text;
            // An expression that is plain text gets the same length as the equal prefix.
            let counts_slash = is_literal(text) && !text.ends_with('/');
            (false, decoded(text).len() + usize::from(counts_slash), text)
        }
        _ => (false, 0, ""),
    }
}
