//! Reports the rules of an Ingress that are not served because they conflict with other rules, and
//! finds the Ingresses whose conflicts a change may affect.
//!
//! The `Table` is the routing table of all Ingresses, and `Rules` is one compiled Ingress. An
//! *item* is one part of an Ingress on one host, such as a path. Items that want the same host or
//! path compete in one *slot* of the table's index, where each is a *claimant*. The claimant with
//! the lowest *rank*, which is the earliest, wins. A *hostless* rule has the host `ANY`. A *guard*
//! is an annotation that restricts access.

use std::collections::{BTreeSet, HashMap, HashSet};

use caravel_api::ObjectName;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot, segment_of};
use crate::problem::Problem;
use crate::rules::{ANY, Item, Kind, MAX_PROBLEMS, Rules, wildcard_of};

impl Table {
    /// Returns a problem for each part of an Ingress that has no effect, up to `MAX_PROBLEMS`. No
    /// message reveals the name of another namespace.
    pub fn problems(&self, ingress: &ObjectName) -> Vec<Problem> {
        let Some(rules) = self.get(ingress) else {
            return Vec::new();
        };
        let mut namespaces_by_host = HashMap::new();
        let conflicts = rules.items.iter().filter_map(|item| {
            let namespaces = namespaces_by_host.entry(&item.host).or_insert_with(|| {
                let owner = self.owner(&item.host);
                owner
                    .map(|owner| self.served_namespaces(owner))
                    .unwrap_or_default()
            });
            self.conflict(rules, item, namespaces)
        });
        // A host is closed, and responds with 403, if another Ingress has a guard for the whole
        // host that the proxy cannot enforce.
        let all = self
            .closed_hosts(rules)
            .chain(self.host_problems(rules))
            .chain(rules.problems.iter().cloned());
        all.chain(conflicts).take(MAX_PROBLEMS).collect()
    }

    /// Returns the problem of `item` if it loses to another item. `namespaces` lists the namespaces
    /// whose rules are served on the item's host.
    fn conflict(&self, rules: &Rules, item: &Item, namespaces: &[&str]) -> Option<Problem> {
        let (namespace, host) = (rules.name.namespace.as_str(), &*item.host);
        let may_use_host = host == ANY || namespaces.contains(&namespace);
        if item.kind == Kind::Host && !may_use_host {
            return Some(Problem {
                reason: Problem::HOST_CONFLICT,
                message: format!(
                    "host {host} is not served: another namespace had it or its wildcard first. To share it, that namespace lists {namespace} in the annotation ingress.caravel.io/shared-with of its Ingress"
                ),
            });
        }
        if may_use_host && matches!(item.kind, Kind::Canary(_)) {
            return self.canary_problem(rules, item);
        }
        let path = item.path().filter(|_| may_use_host)?;
        // A hostless path can also be blocked by another namespace's earlier prefix of that path.
        let winner = if host == ANY {
            self.winner(item.slot(namespace), &self.prefixes(path))
        } else {
            let mut namespaces = namespaces.iter();
            namespaces.find_map(|served| self.index.first(item.slot(served)))
        };
        let why = match winner {
            Some(winner) if std::ptr::eq(winner.item, item) => return None,
            Some(winner)
                if winner.namespace() == namespace && are_distinct(winner, rules, item) =>
            {
                return None;
            }
            Some(winner)
                if winner.namespace() == namespace
                    && rules.options.is_guarded()
                    && !winner.rules.options.is_guarded() =>
            {
                "is also in an older Ingress without access rules, which no longer serves it"
            }
            Some(_) => "is not served: an older rule has it",
            None => "is not served: another namespace had a prefix of it first",
        };
        let path = item.kind.text();
        Some(Problem {
            reason: Problem::PATH_CONFLICT,
            message: format!("path {host}{path} {why}"),
        })
    }

    /// The Ingresses whose problems may have changed because `rules` were added to this table or
    /// removed from it.
    pub fn affected(&self, rules: &Rules) -> BTreeSet<ObjectName> {
        let namespace = &rules.name.namespace;
        let mut slots = HashSet::new();
        // A guard can turn off the TLS passthrough of another Ingress on the same host.
        let may_end_passthrough = self.passthrough_ingress_count > 0 && rules.has_guards();
        // For each path, the best claimant from another Ingress, which may win or lose the path.
        let mut next_in_line = Vec::new();
        for item in &rules.items {
            slots.extend(self.contested(namespace, item));
            // `Slot::Routed` lists all of the namespace's Ingresses that have routes on the host.
            if rules.options.closes_hosts || may_end_passthrough {
                slots.insert(Slot::Routed(Scope::in_namespace(namespace, &item.host)).into());
            }
            if self.canary_ingress_count > 0 {
                let scope = Scope::in_namespace(namespace, &item.host);
                slots.extend(
                    item.kind
                        .rule()
                        .map(|rule| Key::from(Slot::Canary(scope, rule))),
                );
            }
            if item.path().is_some() {
                let mut others = self.index.all(item.slot(namespace));
                next_in_line.extend(others.find(|other| other.rules.name != rules.name));
            }
        }
        let all = slots.into_iter().flat_map(|slot| self.index.all(slot));
        let names = BTreeSet::from_iter(
            all.chain(next_in_line)
                .map(|claimant| &*claimant.rules.name),
        );
        names.into_iter().cloned().collect()
    }

    /// Returns the slot in which adding or removing `item` can change which namespace wins, if
    /// there is such a slot.
    fn contested(&self, namespace: &str, item: &Item) -> Option<Key> {
        let is_foreign = |other: Claimant<'_>| other.namespace() != namespace;
        let has_foreign = |slot: Key| self.index.distinct_claimants(slot).any(is_foreign);
        // `catch_all` is the slot of a wildcard host or of the hostless prefix `/`. The slot
        // `covered` lists all Ingresses with a host or a path that the catch-all matches. The
        // catch-all reserves those hosts or paths only if its namespace was the first in `covered`.
        // So all of these Ingresses are affected if `item` is the catch-all, or if a catch-all
        // exists and `item` ranks first in `covered`.
        let affects_all = |covered: Slot<'_>, catch_all: Key| {
            let is_first = (self.index.first(covered)).is_none_or(|first| item.rank <= first.rank);
            item.slot(namespace) == catch_all || is_first && self.index.first(catch_all).is_some()
        };
        if item.kind == Kind::Host {
            let wildcard = wildcard_of(&item.host).unwrap_or_default();
            let (domain, catch_all) = (Slot::Domain(&wildcard), Slot::host(&wildcard).into());
            if affects_all(domain, catch_all) {
                return Some(domain.into());
            }
            let host = item.slot(namespace);
            return (has_foreign(host) || has_foreign(catch_all)).then_some(host);
        }
        let path = item.path().filter(|_| *item.host == *ANY)?;
        if affects_all(Slot::Hostless, Scope::HOSTLESS.prefix("")) {
            return Some(Slot::Hostless.into());
        }
        // This slot lists the Ingresses whose hostless paths have the same first segment.
        Some(segment_of(path).into())
    }
}

/// Whether two rules in one slot both get requests, so that there is no conflict. Different regular
/// expressions share a slot if they differ only by a trailing slash, or if they have no host and
/// begin with the same literal segments.
fn are_distinct(winner: Claimant<'_>, rules: &Rules, item: &Item) -> bool {
    if winner.item.kind.rule() != item.kind.rule() {
        return true;
    }
    let needs_slash = |kind: &Kind| {
        matches!(kind, Kind::Pattern(..)) && kind.text() != "/" && kind.text().ends_with('/')
    };
    let (narrow, wide) = match (needs_slash(&winner.item.kind), needs_slash(&item.kind)) {
        (true, false) => (winner.rules, rules),
        (false, true) => (rules, winner.rules),
        _ => return false,
    };
    // The `wide` rule, without the slash, also matches the requests of the `narrow` rule. The wide
    // rule takes those requests only if it has a guard and the narrow rule has none.
    narrow.options.is_guarded() || !wide.options.is_guarded()
}
