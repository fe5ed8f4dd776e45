//! Reports the rules of an Ingress that lose to others, and finds the Ingresses whose conflicts a
//! change may affect.
//!
//! An *item* is one part of an Ingress on one host, such as a path. Items compete in the *slots* of
//! the index, and a *claimant* is an item in a slot. The lowest *rank*, which is the earliest,
//! wins. A *guard* is an annotation that restricts access.

use std::collections::{BTreeSet, HashMap, HashSet};

use caravel_api::ObjectName;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot, segment_of};
use crate::problem::Problem;
use crate::rules::{ANY, Item, Kind, MAX_PROBLEMS, Rules, wildcard_of};

impl Table {
    /// The first few parts of an Ingress that have no effect. No message reveals the name of
    /// another namespace.
    pub fn problems(&self, ingress: &ObjectName) -> Vec<Problem> {
        let Some(rules) = self.get(ingress) else {
            return Vec::new();
        };
        let mut namespaces = HashMap::new();
        let conflicts = rules.items.iter().filter_map(|item| {
            let namespaces = namespaces.entry(&item.host).or_insert_with(|| {
                let owner = self.owner(&item.host);
                owner
                    .map(|owner| self.served_namespaces(owner))
                    .unwrap_or_default()
            });
            self.conflict(rules, item, namespaces)
        });
        let all = self
            .closed_hosts(rules)
            .chain(self.host_problems(rules))
            .chain(rules.problems.iter().cloned());
        all.chain(conflicts).take(MAX_PROBLEMS).collect()
    }

    /// The problem of an item that loses to another. `namespaces` are those whose rules are served
    /// on its host.
    fn conflict(&self, rules: &Rules, item: &Item, namespaces: &[&str]) -> Option<Problem> {
        let (namespace, host) = (rules.name.namespace.as_str(), &*item.host);
        let has_host = host == ANY || namespaces.contains(&namespace);
        if item.kind == Kind::Host && !has_host {
            return Some(Problem {
                reason: Problem::HOST_CONFLICT,
                message: format!(
                    "host {host} is not served: another namespace had it or its wildcard first. To share it, that namespace lists {namespace} in the annotation ingress.caravel.io/shared-with of its Ingress"
                ),
            });
        }
        if has_host && matches!(item.kind, Kind::Canary(_)) {
            return self.canary_problem(rules, item);
        }
        let path = item.path().filter(|_| has_host)?;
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

    /// The Ingresses whose problems may have changed because `rules` were added to this table or removed from it.
    pub fn affected(&self, rules: &Rules) -> BTreeSet<ObjectName> {
        let namespace = &rules.name.namespace;
        let mut slots = HashSet::new();
        let may_end_passthrough = self.with_passthrough > 0 && rules.has_guards();
        let mut next_in_line = Vec::new();
        for item in &rules.items {
            slots.extend(self.contested(namespace, item));
            if rules.options.closes_hosts || may_end_passthrough {
                slots.insert(Slot::Routed(Scope::own(namespace, &item.host)).into());
            }
            if self.with_canaries > 0 {
                let scope = Scope::own(namespace, &item.host);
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

    /// The slot in which this item can change which namespace wins, if any.
    fn contested(&self, namespace: &str, item: &Item) -> Option<Key> {
        let is_foreign = |other: Claimant<'_>| other.namespace() != namespace;
        let has_foreign = |slot: Key| self.index.contenders(slot).any(is_foreign);
        // A wildcard or the hostless prefix `/`, the `catch_all`, reserves the hosts or paths below
        // it only if its namespace was the first among them. The slot `space` lists all Ingresses
        // with such hosts or paths. They are all affected if this item is the catch-all or the
        // first.
        let decides = |space: Slot<'_>, catch_all: Key| {
            let is_first = (self.index.first(space)).is_none_or(|first| item.rank <= first.rank);
            item.slot(namespace) == catch_all || is_first && self.index.first(catch_all).is_some()
        };
        if item.kind == Kind::Host {
            let wildcard = wildcard_of(&item.host).unwrap_or_default();
            let (domain, catch_all) = (Slot::Domain(&wildcard), Slot::host(&wildcard).into());
            if decides(domain, catch_all) {
                return Some(domain.into());
            }
            let host = item.slot(namespace);
            return (has_foreign(host) || has_foreign(catch_all)).then_some(host);
        }
        let path = item.path().filter(|_| *item.host == *ANY)?;
        if decides(Slot::Hostless, Scope::HOSTLESS.prefix("")) {
            return Some(Slot::Hostless.into());
        }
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
    // The rule without the slash also matches the other's requests. It takes them only if it has a
    // guard and the other has none.
    narrow.options.is_guarded() || !wide.options.is_guarded()
}
