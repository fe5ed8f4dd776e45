//! In ingress-nginx a guard often covers more than its rule matches here. The rest must not pass through a wider rule.
//!
//! Only rules of one namespace are compared, so a guard takes nothing from another tenant.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use caravel_gateway::pattern::Work;

use super::Table;
use super::index::{Scope, Slot};
use crate::claims::Rank;
use crate::path::normalized;
use crate::path_pattern::Refusal;
use crate::problem::Problem;
use crate::route::Route;
use crate::rules::{Guarded, Item, Kind, Rules};

impl Table {
    /// What becomes of a request that has matched `found`. `named` is its host as the rules name it.
    pub(super) fn guard<'a>(&'a self, found: Route<'a>, named: &str, path: &str) -> Route<'a> {
        let (namespace, host) = (&found.backend.ingress.namespace, &*found.item.host);
        if self.is_closed(namespace, named) || self.is_closed(namespace, host) {
            let refusal = Some(Refusal::Closed);
            return Route { refusal, ..found };
        }
        if found.refusal.is_some() || matches!(found.item.kind, Kind::Exact(..)) {
            return found;
        }
        // The default backend of the rules without a host also serves named hosts.
        let is_default = matches!(found.item.kind, Kind::Default(_));
        let is_routed = || {
            self.index
                .first(Slot::Routed(Scope::own(namespace, named)))
                .is_some()
        };
        let host = if is_default && is_routed() {
            named
        } else {
            host
        };
        let narrower = self.narrower_guard(&found, Scope::own(namespace, host), host, path);
        narrower
            .filter(|route| !route.backend.options.has_guards_of(&found.backend.options))
            .unwrap_or(found)
    }

    /// The guarded rule that ingress-nginx would prefer to `found`: the longest, and of equal ones the oldest.
    fn narrower_guard(
        &self,
        found: &Route<'_>,
        scope: Scope<'_>,
        host: &str,
        sent: &str,
    ) -> Option<Route<'_>> {
        self.index.first(Slot::Guarded(scope))?;
        let is_regex_host = self.index.first(Slot::RegexHost(scope)).is_some();
        let (path, mut work) = (normalized(sent), Work::default());
        let (mut best, mut to_beat) = (None, order(found.item));
        for member in self.index.all(Slot::Guarded(scope)) {
            for guarded in &member.rules.guarded {
                let item = &member.rules.items[guarded.item];
                if *item.host != *host
                    || order(item) < to_beat
                    || item.kind.rule() == found.item.kind.rule()
                {
                    continue;
                }
                let matches = match &item.kind {
                    Kind::Pattern(pattern, _) => pattern
                        .captures(&path, &mut work)
                        .map(|groups| groups.is_some()),
                    _ => Ok(guarded.covers(item, &path, is_regex_host)),
                };
                if matches != Ok(false) {
                    let refusal = matches.err();
                    best = Route::new(member.rules, item).map(|route| Route { refusal, ..route });
                    to_beat = order(item);
                }
            }
        }
        best
    }

    fn is_closed(&self, namespace: &str, host: &str) -> bool {
        let slot = Slot::Closed(Scope::own(namespace, host));
        self.index.first(slot).is_some()
    }

    /// One for each host on which another Ingress closes these rules.
    pub(super) fn closed_hosts<'a>(&'a self, rules: &'a Rules) -> impl Iterator<Item = Problem> {
        let may_be_closed = self.with_guards > 0 && !rules.options.is_closed;
        let routed = rules
            .items
            .iter()
            .filter(|item| may_be_closed && item.kind.backend().is_some());
        let hosts = BTreeSet::from_iter(routed.map(|item| &*item.host));
        hosts.into_iter().filter_map(|host| {
            let slot = Slot::Closed(Scope::own(&rules.name.namespace, host));
            let other = &self.index.first(slot)?.rules.name.name;
            let host = if host.is_empty() { "*" } else { host };
            Some(Problem {
                reason: "IngressClosed",
                message: format!("Ingress {other} has an access rule for all of host {host} that is not supported: every request there gets 403"),
            })
        })
    }
}

impl Guarded {
    /// An `ImplementationSpecific` path is a string prefix. On a host with an expression every path is one, in any case.
    fn covers(&self, item: &Item, path: &[u8], is_regex_host: bool) -> bool {
        let text = item.path().unwrap_or_default();
        let mut expected = text.bytes().chain(self.has_last_slash.then_some(b'/'));
        let mut sent = path.iter();
        let is_same = |expected: u8, sent: u8| {
            expected == sent
                || is_regex_host && (expected == b'.' || expected.eq_ignore_ascii_case(&sent))
        };
        (is_regex_host || self.is_implementation_specific)
            && expected.all(|expected| sent.next().is_some_and(|sent| is_same(expected, *sent)))
    }
}

fn order(item: &Item) -> (usize, Reverse<Rank>) {
    let length = match &item.kind {
        Kind::Pattern(pattern, _) => pattern.text.len(),
        Kind::Exact(text, _) | Kind::Prefix(text, _) => text.len().max(1),
        _ => 0,
    };
    (length, Reverse(item.rank))
}
