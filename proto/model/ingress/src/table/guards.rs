//! Keeps requests from bypassing a *guard*, which is an Ingress annotation that restricts access.
//!
//! In ingress-nginx, a guarded rule often matches more requests than the Ingress API requires.
//! Those requests must stay guarded after a migration, even if an unguarded rule matches them too:
//!
//! ```text
//! /admin (guarded, ImplementationSpecific) and / (unguarded): /administrator goes to /admin
//! ```
//!
//! A request is refused with `Closed` (403) in two cases:
//!
//! - Its host has a guard that the proxy cannot enforce.
//! - It could match a guarded rule that is *left out* of the table, because the rule is invalid or
//!   exceeds the namespace's memory budget.
//!
//! Only rules of one namespace are compared, so a guard never affects another tenant. The table's
//! index finds them by `Slot`. Each result has a compiled `ingress`, and an `item`, which is one of
//! its rules.
//!
//! A route involves up to three hosts. If a request matches no path of `*.test`, and so gets a
//! default backend without a host, they are:
//!
//! ```text
//! request_host         x.test   the host that the client sent
//! found.matched_host   *.test   the host of an Ingress that the request was matched to
//! found.item.host      (none)   the host of the rule itself
//! ```

use std::cmp::Reverse;
use std::collections::BTreeSet;

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::CpuBudget;

use super::Table;
use super::index::{Scope, Slot};
use super::route::Route;
use crate::options::path_pattern::Refusal;
use crate::problem::Problem;
use crate::rules::left_out::SEVERAL_HOSTS;
use crate::rules::{ANY, Guarded, Item, Kind, Rules, wildcard_of};
use crate::tenancy::claims::Rank;

/// The most left-out rules of one namespace that are checked for a request. If there are more, the
/// request is refused.
const MAX_LEFT_OUT: usize = 1024;

impl Table {
    /// Returns the final route for a request that has matched the rule `found`. That is `found`
    /// itself, a guarded rule that ingress-nginx would prefer, or a refusal.
    pub(super) fn apply_guards<'a>(
        &'a self,
        found: Route<'a>,
        request_host: &str,
        path: &str,
    ) -> Route<'a> {
        // Never refuse an ACME challenge. Otherwise a host whose requests are all refused could not
        // get a certificate, and would still lack one after its Ingress is corrected.
        if found.item.is_acme_solver() && found.item.kind.path_text() == path {
            return found;
        }
        let namespace = &found.backend.ingress.namespace;
        let bypasses_guard_on = |host| self.bypasses_left_out_guard(&found, host, Some(path));
        if found.hosts().any(|host| self.is_closed(namespace, host))
            || bypasses_guard_on(request_host)
            || (found.matched_host != request_host && bypasses_guard_on(found.matched_host))
        {
            return Route {
                refusal: Some(Refusal::Closed),
                ..found
            };
        }
        // An annotation `server-snippet` applies to its whole host. Note whether there is one.
        let has_snippets = |host| {
            self.index
                .first(Slot::WithServerSnippet(Scope::in_namespace(
                    namespace, host,
                )))
                .is_some()
        };
        let has_server_snippets =
            !matches!(found.item.kind, Kind::Alias(_)) && found.hosts().any(has_snippets);
        Route {
            matched_host: found.matched_host,
            has_server_snippets,
            ..self.prefer_guarded_rule(found, path)
        }
    }

    /// Whether the namespace has a guard for the whole host that the proxy cannot enforce.
    fn is_closed(&self, namespace: &str, host: &str) -> bool {
        let slot = Slot::WithClosedHost(Scope::in_namespace(namespace, host));
        self.index.first(slot).is_some()
    }

    /// Whether a left-out rule might have matched on `host` in place of `found`. If `path` is
    /// `None`, any path counts. For example, if the guarded `/admin` is left out:
    ///
    /// ```text
    /// path            found           result
    /// /admin/users    /               true, because /admin is longer
    /// /admin/public   /admin/public   false, because that rule would have won anyway
    /// ```
    ///
    /// Only a *summary* of each left-out rule is stored: a suffix of its host, a prefix of its
    /// path, and the length of that path. If an Ingress has many, their summaries are merged, and
    /// one that spans hosts is stored under the host `SEVERAL_HOSTS`.
    pub(super) fn bypasses_left_out_guard(
        &self,
        found: &Route<'_>,
        host: &str,
        path: Option<&str>,
    ) -> bool {
        let namespace = &found.backend.ingress.namespace;
        if self
            .index
            .first(Slot::WithLeftOutRules(namespace))
            .is_none()
        {
            return false;
        }
        let path = path.map(decoded);
        let wildcard = wildcard_of(host);
        // A left-out rule could win only if its host is at least as specific as that of `found`. A
        // summary for several hosts might be, so it always counts.
        let mut rule_hosts = vec![SEVERAL_HOSTS, host];
        let found_has_exact_host = *found.item.host == *host;
        if !found_has_exact_host {
            rule_hosts.extend(wildcard.as_deref());
        }
        if !found.has_host() {
            rule_hosts.push(ANY);
        }
        let claimants = rule_hosts.into_iter().flat_map(|rule_host| {
            self.index
                .all(Slot::LeftOut(Scope::in_namespace(namespace, rule_host)))
        });
        // The prefix `/` is stored as an empty path, but counts as 1. A default backend is 0.
        let found_path_length = || {
            let has_path = found.item.literal_path().is_some();
            decoded(found.path()).len().max(usize::from(has_path))
        };
        for (checked, claimant) in claimants.enumerate() {
            let Kind::LeftOut(summary) = &claimant.item.kind else {
                continue;
            };
            if checked >= MAX_LEFT_OUT {
                return true;
            }
            // The rules of one Ingress have the same guards, so `found` bypasses none of its own.
            let is_same_ingress = claimant.ingress.name == found.ingress.name;
            if is_same_ingress || !host.as_bytes().ends_with(&summary.host_suffix) {
                continue;
            }
            let has_more_specific_host =
                !found_has_exact_host && found.item.host != claimant.item.host;
            // A left-out rule that matches the path would win if its host is more specific, or if
            // its path is at least as long as that of `found`.
            let would_win = |path: &[u8]| {
                let matches_path = path
                    .get(..summary.path_prefix.len())
                    .is_some_and(|start| start.eq_ignore_ascii_case(&summary.path_prefix));
                matches_path
                    && (has_more_specific_host || found_path_length() <= summary.path_length)
            };
            if path.as_deref().is_none_or(would_win) {
                return true;
            }
        }
        false
    }

    /// Replaces `found` by the guarded rule that ingress-nginx would choose, if the two rules have
    /// different guards.
    fn prefer_guarded_rule<'a>(&'a self, found: Route<'a>, path: &str) -> Route<'a> {
        if found.refusal.is_some() {
            return found;
        }
        let namespace = &found.backend.ingress.namespace;
        let matched_host = found.matched_host;
        // Guarded rules are searched on the host of `found`. But `found` may be a default backend
        // without a host, although the matched host has rules. Then that host is searched.
        let is_default = matches!(found.item.kind, Kind::Default(_));
        let matched_host_has_rules = || {
            self.index
                .first(Slot::WithRoutes(Scope::in_namespace(
                    namespace,
                    matched_host,
                )))
                .is_some()
        };
        let rule_host = if is_default && matched_host_has_rules() {
            matched_host
        } else {
            &*found.item.host
        };
        let preferred = self.find_guarded_rule(
            &found,
            Scope::in_namespace(namespace, rule_host),
            rule_host,
            path,
        );
        preferred
            .filter(|route| {
                !route
                    .backend
                    .options
                    .has_same_guards(&found.backend.options)
            })
            .unwrap_or(found)
    }

    /// Searches the guarded rules of `rule_host` for a match that ingress-nginx would prefer to
    /// `found`:
    ///
    /// - A rule with another path needs at least the [`precedence`] of `found`, and never replaces
    ///   an exact match. Among several such rules, the highest precedence wins.
    /// - A rule with the same path replaces `found` if that is unguarded, even if `found` is older.
    ///   It does not replace a guarded rule that the search has already selected.
    fn find_guarded_rule(
        &self,
        found: &Route<'_>,
        scope: Scope<'_>,
        rule_host: &str,
        raw_path: &str,
    ) -> Option<Route<'_>> {
        let has_guarded_paths = self.index.first(Slot::WithGuardedPaths(scope)).is_some();
        if !has_guarded_paths {
            return None;
        }
        let is_regex_host = self.index.first(Slot::WithRegexHost(scope)).is_some();
        let path = decoded(raw_path);
        let mut cpu_budget = CpuBudget::default();
        let mut best = None::<Route<'_>>;
        // This is the precedence of `best`, or of `found` until there is a best rule.
        let mut min_precedence = precedence(found.item);
        for claimant in self.index.all(Slot::WithGuardedPaths(scope)) {
            for guarded in &claimant.ingress.guarded {
                let item = &claimant.ingress.items[guarded.item];
                let is_same_path = item.kind.path_and_type() == found.item.kind.path_and_type();
                let competes = || {
                    if is_same_path {
                        best.is_none() && !found.backend.options.is_guarded()
                    } else {
                        precedence(item) >= min_precedence
                            && !matches!(found.item.kind, Kind::Exact(..))
                    }
                };
                if *item.host != *rule_host || !competes() {
                    continue;
                }
                let matches = match &item.kind {
                    Kind::Pattern(pattern, _) => pattern
                        .captures(&path, &mut cpu_budget)
                        .map(|groups| groups.is_some()),
                    _ => Ok(is_same_path || guarded.matches_in_nginx(item, &path, is_regex_host)),
                };
                // If the expression cannot be evaluated, the rule counts as matched and refuses.
                let refusal = match matches {
                    Ok(false) => continue,
                    Ok(true) => None,
                    Err(refusal) => Some(refusal),
                };
                best = Route::new(self, claimant.ingress, item)
                    .map(|route| Route { refusal, ..route });
                min_precedence = precedence(item);
            }
        }
        best
    }

    /// Reports each host on which the requests for this Ingress get 403, because another Ingress
    /// has a guard for the whole host that the proxy cannot enforce.
    pub(super) fn closed_hosts<'a>(&'a self, ingress: &'a Rules) -> impl Iterator<Item = Problem> {
        let may_be_closed = self.guarded_ingress_count > 0 && !ingress.options.is_closed;
        let routed = ingress
            .items
            .iter()
            .filter(|item| may_be_closed && item.kind.backend().is_some());
        let hosts = BTreeSet::from_iter(routed.map(|item| &*item.host));
        hosts.into_iter().filter_map(|host| {
            let slot = Slot::WithClosedHost(Scope::in_namespace(&ingress.name.namespace, host));
            let other = &self.index.first(slot)?.ingress.name.name;
            let host = if host.is_empty() { "*" } else { host };
            Some(Problem {
                reason: "IngressClosed",
                message: format!("Ingress {other} has an access rule for all of host {host} that is not supported: every request there gets 403"),
            })
        })
    }
}

impl Guarded {
    /// Whether ingress-nginx would match `path` with this rule. ingress-nginx treats an
    /// `ImplementationSpecific` path as a string prefix. If any rule of a host uses regular
    /// expressions (`is_regex_host`), it treats every path of that host as a case-insensitive one.
    fn matches_in_nginx(&self, item: &Item, path: &[u8], is_regex_host: bool) -> bool {
        let text = decoded(item.literal_path().unwrap_or_default());
        let mut expected = text
            .iter()
            .copied()
            .chain(self.has_last_slash.then_some(b'/'));
        let mut sent = path.iter();
        // In a regular expression, `.` matches any byte.
        let is_same = |expected: u8, sent: u8| {
            expected == sent
                || is_regex_host && (expected == b'.' || expected.eq_ignore_ascii_case(&sent))
        };
        (is_regex_host || self.is_implementation_specific)
            && expected.all(|expected| sent.next().is_some_and(|sent| is_same(expected, *sent)))
    }
}

/// The precedence of a rule in ingress-nginx: a longer path wins, and then the older rule.
fn precedence(item: &Item) -> (usize, Reverse<Rank>) {
    let length = match &item.kind {
        Kind::Pattern(pattern, _) => decoded(&pattern.text).len(),
        Kind::Exact(text, _) | Kind::Prefix(text, _) => decoded(text).len().max(1),
        _ => 0,
    };
    (length, Reverse(item.rank))
}
