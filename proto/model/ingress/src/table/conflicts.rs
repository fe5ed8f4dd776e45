//! Reports the rules of an Ingress that are not served because they conflict with other rules, and
//! finds the Ingresses whose conflicts a change may affect.
//!
//! An Ingress is compiled into [`Rules`], with one [`Item`] for each host, path and so on. The
//! table's index files items under keys, called [`Slot`]s. Items that want the same host or path
//! share a slot, and the earliest normally wins. Other slots only list related Ingresses.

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
            let served = namespaces_by_host
                .entry(&item.host)
                .or_insert_with(|| self.namespaces_served_on(&item.host));
            self.conflict(rules, item, served)
        });
        // The first two calls report problems of whole hosts: another Ingress blocks all requests,
        // or a `server-snippet` or `ssl-passthrough` cannot be applied.
        self.closed_hosts(rules)
            .chain(self.host_problems(rules))
            .chain(rules.problems.iter().cloned())
            .chain(conflicts)
            .take(MAX_PROBLEMS)
            .collect()
    }

    /// The namespace that owns `host`, followed by those with which it shares the host.
    fn namespaces_served_on(&self, host: &str) -> Vec<&str> {
        match self.owner(host) {
            Some(owner) => self.served_namespaces(owner),
            None => Vec::new(),
        }
    }

    /// Returns the problem of `item` if it loses to another item. `served` lists the namespaces
    /// whose rules are served on the item's host.
    fn conflict(&self, rules: &Rules, item: &Item, served: &[&str]) -> Option<Problem> {
        let namespace = rules.name.namespace.as_str();
        let host = &*item.host;
        let may_use_host = host == ANY || served.contains(&namespace);
        if !may_use_host {
            // The conflict is reported once for the host, and not for each of its paths.
            if item.kind != Kind::Host {
                return None;
            }
            return Some(Problem {
                reason: Problem::HOST_CONFLICT,
                message: format!(
                    "host {host} is not served: another namespace had it or its wildcard first. To share it, that namespace lists {namespace} in the annotation ingress.caravel.io/shared-with of its Ingress"
                ),
            });
        }
        if matches!(item.kind, Kind::Canary(_)) {
            return self.canary_problem(rules, item);
        }
        self.path_conflict(rules, item, served)
    }

    /// Returns the problem of `item` if it is a path that another rule competes for.
    fn path_conflict(&self, rules: &Rules, item: &Item, served: &[&str]) -> Option<Problem> {
        let namespace = rules.name.namespace.as_str();
        let host = &*item.host;
        let path = item.path()?;
        let winner = if host == ANY {
            // A path without a host can also lose to another namespace's earlier prefix of it.
            self.winner(item.slot(namespace), &self.prefixes(path))
        } else {
            // The first of the host's namespaces that has the path wins.
            served
                .iter()
                .find_map(|other| self.index.first(item.slot(other)))
        };
        let why = match winner {
            Some(winner) => describe_conflict(winner, rules, item)?,
            None => "is not served: another namespace had a prefix of it first",
        };
        Some(Problem {
            reason: Problem::PATH_CONFLICT,
            message: format!("path {host}{} {why}", item.kind.text()),
        })
    }

    /// The Ingresses whose problems may have changed because `rules` were added to this table or
    /// removed from it.
    pub fn affected(&self, rules: &Rules) -> BTreeSet<ObjectName> {
        let namespace = &rules.name.namespace;
        // An access restriction (guard) can affect the other Ingresses on its host. It can turn off
        // their TLS passthrough, or make all their requests get 403 (`closes_hosts`).
        let may_end_passthrough = self.passthrough_ingress_count > 0 && rules.has_guards();
        let affects_whole_hosts = rules.options.closes_hosts || may_end_passthrough;
        // Every Ingress in these slots is affected.
        let mut slots: HashSet<Key> = HashSet::new();
        // For each path, the earliest rule of another Ingress, which may win or lose the path.
        let mut next_in_line = Vec::new();
        for item in &rules.items {
            if item.kind == Kind::Host {
                slots.extend(self.slot_affected_by_host(namespace, item));
            } else if let Some(path) = item.path() {
                if *item.host == *ANY {
                    slots.insert(self.slot_affected_by_hostless_path(namespace, item, path));
                }
                let mut rivals = self.index.all(item.slot(namespace));
                next_in_line.extend(rivals.find(|rival| rival.rules.name != rules.name));
            }
            let scope = Scope::in_namespace(namespace, &item.host);
            if affects_whole_hosts {
                // This slot lists all of the namespace's Ingresses that have routes on the host.
                slots.insert(Slot::Routed(scope).into());
            }
            // A canary takes a part of the traffic of an equal rule in another Ingress. It works
            // only while that rule exists, and only if it is that rule's oldest canary.
            if self.canary_ingress_count > 0
                && let Some(rule) = item.kind.rule()
            {
                slots.insert(Slot::Canary(scope, rule).into());
            }
        }
        let in_slots = slots.into_iter().flat_map(|slot| self.index.all(slot));
        let claimants = in_slots.chain(next_in_line);
        let names = BTreeSet::from_iter(claimants.map(|claimant| &*claimant.rules.name));
        names.into_iter().cloned().collect()
    }

    /// Returns the slot of the Ingresses that may win or lose a host because `item`, a host, is
    /// added or removed. Returns `None` if no other namespace competes for the host.
    fn slot_affected_by_host(&self, namespace: &str, item: &Item) -> Option<Key> {
        let wildcard = wildcard_of(&item.host).unwrap_or_default();
        let wildcard_slot = Key::from(Slot::host(&wildcard));
        // This slot lists the Ingresses with the wildcard, or with a host that it matches.
        let domain = Slot::Domain(&wildcard);
        if self.may_change_reservation(namespace, item, wildcard_slot, domain) {
            return Some(domain.into());
        }
        let has_other_namespace = |slot: Key| {
            let mut claimants = self.index.distinct_claimants(slot);
            claimants.any(|claimant| claimant.namespace() != namespace)
        };
        let host_slot = item.slot(namespace);
        let is_contested = has_other_namespace(host_slot) || has_other_namespace(wildcard_slot);
        is_contested.then_some(host_slot)
    }

    /// Returns the slot of the Ingresses that may win or lose a path because `item`, a rule without
    /// a host, is added or removed.
    fn slot_affected_by_hostless_path(&self, namespace: &str, item: &Item, path: &str) -> Key {
        // The prefix `/` is stored without its slash.
        let root_slot = Scope::HOSTLESS.prefix("");
        if self.may_change_reservation(namespace, item, root_slot, Slot::Hostless) {
            return Slot::Hostless.into();
        }
        // This slot lists the Ingresses whose paths without a host have the same first segment.
        segment_of(path).into()
    }

    /// Whether adding or removing `item` may change what a catch-all reserves. A catch-all is a
    /// wildcard host, or the prefix `/` without a host. `matched` lists the Ingresses under it.
    ///
    /// A catch-all reserves all that it matches, but only if its namespace was the first in
    /// `matched`. So only two items matter: the catch-all itself, and the earliest item in
    /// `matched`.
    ///
    /// ```text
    /// namespace b claims x.test, and then a claims *.test: the wildcard reserves nothing
    /// b deletes x.test: the wildcard now reserves the domain, so all its Ingresses are checked
    /// ```
    fn may_change_reservation(
        &self,
        namespace: &str,
        item: &Item,
        catch_all: Key,
        matched: Slot<'_>,
    ) -> bool {
        let is_catch_all = item.slot(namespace) == catch_all;
        if is_catch_all {
            return true;
        }
        // A lower rank means an earlier claim.
        let earliest = self.index.first(matched);
        let is_earliest = earliest.is_none_or(|earliest| item.rank <= earliest.rank);
        is_earliest && self.index.first(catch_all).is_some()
    }
}

/// Describes the conflict between `item` and the winner of its slot, or returns `None` if there is
/// no conflict.
fn describe_conflict(winner: Claimant<'_>, rules: &Rules, item: &Item) -> Option<&'static str> {
    if std::ptr::eq(winner.item, item) {
        return None;
    }
    if winner.namespace() == rules.name.namespace.as_str() {
        if both_get_requests(winner, rules, item) {
            return None;
        }
        // Within a namespace, a rule that restricts access (is guarded) takes the path from an
        // older rule that does not.
        if rules.options.is_guarded() && !winner.rules.options.is_guarded() {
            return Some(
                "is also in an older Ingress without access rules, which no longer serves it",
            );
        }
    }
    Some("is not served: an older rule has it")
}

/// Whether two rules in one slot both get requests, so that there is no conflict. This happens only
/// with regular expressions: different ones can share a slot, such as `/v[0-9]` and `/v[0-9]/`.
fn both_get_requests(winner: Claimant<'_>, rules: &Rules, item: &Item) -> bool {
    if winner.item.kind.rule() != item.kind.rule() {
        return true;
    }
    // `/v[0-9]/` needs the slash, so it is narrower than `/v[0-9]`.
    let needs_slash = |kind: &Kind| {
        matches!(kind, Kind::Pattern(..)) && kind.text() != "/" && kind.text().ends_with('/')
    };
    let (narrow, wide) = match (needs_slash(&winner.item.kind), needs_slash(&item.kind)) {
        (true, false) => (winner.rules, rules),
        (false, true) => (rules, winner.rules),
        _ => return false,
    };
    // The narrow rule keeps its requests, unless only the wide rule restricts access.
    narrow.options.is_guarded() || !wide.options.is_guarded()
}
