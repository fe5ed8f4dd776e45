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
        let decoded_path = decoded(path);
        // `route.path()` is the literal prefix. It may fail to match, because `found` also has the
        // expressions that ran out of CPU budget. Their routes refuse the request, so they must not
        // beat a route whose prefix matches.
        let specificity = |route: &Route<'_>| {
            let prefix_matches = starts_with(&decoded_path, route.path());
            let is_exact = matches!(route.item.kind, Kind::Exact(..));
            (prefix_matches, is_exact, route.path().len())
        };
        // The order is reversed, because `max_by_key` returns the last of equal elements.
        found.into_iter().rev().max_by_key(specificity)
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
                if let Some(route) = self.search(namespace, ANY, path, &mut CpuBudget::default()) {
                    return Some(route);
                }
            }
        }
        None
    }

    /// Tries every rule of one namespace on a host, and returns the matching rule with the highest
    /// [`precedence`]. `search_host` and `search_hostless` both call it for each namespace.
    fn search(
        &self,
        namespace: &str,
        host: &str,
        raw_path: &str,
        cpu_budget: &mut CpuBudget,
    ) -> Option<Route<'_>> {
        let path = decoded(raw_path);
        let mut best: Option<Route<'_>> = None;
        // The index has the namespace's Ingresses that have any path on the host.
        let slot = Slot::Routed(Scope::in_namespace(namespace, host));
        for ingress in self.index.all(slot) {
            let items = ingress.rules.items.iter();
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
                    // If an expression runs out of CPU budget, the rule counts as matched, and its
                    // route refuses the request.
                    Err(refusal) => Some(refusal),
                };
                best =
                    Route::new(self, ingress.rules, item).map(|route| Route { refusal, ..route });
            }
        }
        best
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
