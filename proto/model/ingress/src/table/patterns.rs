//! Routing on a host that has regular expressions. As in ingress-nginx, the longest text that matches wins, and case is ignored.
//!
//! The rules of one namespace are compared one by one. Between namespaces only literal segments count, so that an expression
//! takes no more from another tenant than a prefix could, however long or costly it is.

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::{Shares, Work, is_literal};

use super::Table;
use super::index::{Claimant, Scope, Slot};
use super::route::Route;
use crate::path_pattern::starts_with;
use crate::rules::{ANY, Item, Kind};

impl Table {
    pub(super) fn has_patterns(&self, namespace: &str, host: &str) -> bool {
        self.with_patterns > 0
            && self
                .index
                .first(Slot::Patterns(Scope::own(namespace, host)))
                .is_some()
    }

    /// Searches the rules of each of `users` on a host. Of equal matches, the earlier namespace
    /// wins.
    pub(super) fn search_host(&self, users: &[&str], host: &str, path: &str) -> Option<Route<'_>> {
        let mut shares = Shares::default();
        let found =
            Vec::from_iter(users.iter().filter_map(|user| {
                shares.charge(*user, |work| self.search(user, host, path, work))
            }));
        let bytes = decoded(path);
        // A refusal may come from an expression for another path.
        let reach = |route: &Route<'_>| {
            (
                starts_with(&bytes, route.path()),
                matches!(route.item.kind, Kind::Exact(..)),
                route.path().len(),
            )
        };
        found.into_iter().rev().max_by_key(reach)
    }

    /// Searches the hostless rules. `covers` are the served rules whose literal segments match, the
    /// closest first.
    pub(super) fn search_hostless<'a>(
        &'a self,
        covers: impl Iterator<Item = Claimant<'a>>,
        path: &str,
    ) -> Option<Route<'a>> {
        let mut searched = Vec::new();
        for cover in covers {
            let namespace = cover.namespace();
            if !self.has_patterns(namespace, ANY) {
                return cover.route(self);
            }
            if !searched.contains(&namespace) {
                searched.push(namespace);
                if let Some(route) = self.search(namespace, ANY, path, &mut Work::default()) {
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
        sent: &str,
        work: &mut Work,
    ) -> Option<Route<'_>> {
        let path = decoded(sent);
        let mut best: Option<Route<'_>> = None;
        for member in self.index.all(Slot::Routed(Scope::own(namespace, host))) {
            for item in member.rules.items.iter().filter(|item| *item.host == *host) {
                if best.is_some_and(|best| precedence(item) <= precedence(best.item)) {
                    continue;
                }
                let matches = match &item.kind {
                    Kind::Exact(text, _) => Ok(path.eq_ignore_ascii_case(&decoded(text))),
                    Kind::Prefix(text, _) => Ok(starts_with(&path, text)
                        && path
                            .get(decoded(text).len())
                            .is_none_or(|next| *next == b'/')),
                    Kind::Pattern(pattern, _) => {
                        pattern.captures(&path, work).map(|groups| groups.is_some())
                    }
                    _ => Ok(false),
                };
                if matches != Ok(false) {
                    let refusal = matches.err();
                    best = Route::new(self, member.rules, item)
                        .map(|route| Route { refusal, ..route });
                }
            }
        }
        best
    }
}

/// The sort key of a rule: the highest wins, and of equal ones the oldest. A prefix counts with its
/// trailing slash.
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
