//! Reports the rules of an Ingress that are not served because they conflict with other rules
//! ([`Table::problems`]), and finds the Ingresses whose conflicts a change may affect
//! ([`Table::affected`]).
//!
//! An Ingress is compiled into [`Rules`], with one [`Item`] for each host, path and so on. Items
//! that want the same host or path are the [`Claimant`]s of one [`Slot`] in the table's index, and
//! the earliest normally wins. A slot named `With...` only lists the Ingresses that have some
//! property. A [`Key`] is the stored form of a slot, and a [`Scope`] is a host within one
//! namespace.
//!
//! A *cover* is a wildcard host, or the prefix `/` without a host. It *reserves* all that it
//! matches, which keeps other namespaces out, but only if its namespace made the earliest claim
//! among those hosts or paths:
//!
//! ```text
//! namespace b claims x.test, and then a claims *.test: the wildcard reserves nothing
//! b deletes x.test: the wildcard now reserves the domain, which affects all Ingresses in it
//! ```

use std::collections::{BTreeSet, HashMap, HashSet};

use caravel_api::ObjectName;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot, first_segment_list};
use crate::problem::Problem;
use crate::rules::{ANY, Item, Kind, MAX_PROBLEMS, Rules, wildcard_of};

impl Table {
    /// Returns a problem for each part of an Ingress that has no effect, up to `MAX_PROBLEMS`. No
    /// message reveals the name of another namespace.
    pub fn problems(&self, name: &ObjectName) -> Vec<Problem> {
        let Some(ingress) = self.get(name) else {
            return Vec::new();
        };
        let mut namespaces_by_host = HashMap::new();
        let conflicts = ingress.items.iter().filter_map(|item| {
            let served = namespaces_by_host
                .entry(&item.host)
                .or_insert_with(|| self.namespaces_served_on(&item.host));
            self.conflict(ingress, item, served)
        });
        // The first two calls report problems of whole hosts: another Ingress blocks all requests,
        // or a `server-snippet` or `ssl-passthrough` cannot be applied.
        self.closed_hosts(ingress)
            .chain(self.host_problems(ingress))
            .chain(ingress.problems.iter().cloned())
            .chain(conflicts)
            .take(MAX_PROBLEMS)
            .collect()
    }

    /// The namespace that owns `host`, followed by those with which it shares the host.
    fn namespaces_served_on(&self, host: &str) -> Vec<&str> {
        match self.winner_of_host(host) {
            Some(winner) => self.served_namespaces(winner),
            None => Vec::new(),
        }
    }

    /// Returns the problem of `item` if it loses to another item. `served` lists the namespaces
    /// whose rules are served on the item's host.
    fn conflict(&self, ingress: &Rules, item: &Item, served: &[&str]) -> Option<Problem> {
        let namespace = ingress.name.namespace.as_str();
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
            return self.canary_problem(ingress, item);
        }
        self.path_conflict(ingress, item, served)
    }

    /// Returns the problem of `item` if it is a path that another rule competes for.
    fn path_conflict(&self, ingress: &Rules, item: &Item, served: &[&str]) -> Option<Problem> {
        let namespace = ingress.name.namespace.as_str();
        let host = &*item.host;
        let path = item.literal_path()?;
        let earliest = if host == ANY {
            // A path without a host can also lose to another namespace's earlier prefix of it.
            self.winner_of_slot(item.slot(namespace), &self.winners_of_prefixes(path))
        } else {
            // The first of the host's namespaces that has the path wins.
            served
                .iter()
                .find_map(|other| self.index.first(item.slot(other)))
        };
        let why = match earliest {
            Some(earliest) => describe_conflict(earliest, ingress, item)?,
            None => "is not served: another namespace had a prefix of it first",
        };
        Some(Problem {
            reason: Problem::PATH_CONFLICT,
            message: format!("path {host}{} {why}", item.kind.path_text()),
        })
    }

    /// The Ingresses whose problems may have changed because `ingress` was added to this table or
    /// removed from it.
    pub fn affected(&self, ingress: &Rules) -> BTreeSet<ObjectName> {
        let namespace = &ingress.name.namespace;
        // An access restriction (guard) can affect the other Ingresses on its host. It can turn off
        // their TLS passthrough, or make all their requests get 403 (`closes_hosts`).
        let may_end_passthrough = self.passthrough_ingress_count > 0 && ingress.has_guards();
        let affects_whole_hosts = ingress.options.closes_hosts || may_end_passthrough;
        // Every Ingress in these slots is affected.
        let mut slots: HashSet<Key> = HashSet::new();
        // For each path, the earliest rule of another Ingress, which may win or lose the path.
        let mut next_in_line = Vec::new();
        for item in &ingress.items {
            if item.kind == Kind::Host {
                slots.extend(self.slot_affected_by_host(namespace, item));
            } else if let Some(path) = item.literal_path() {
                if *item.host == *ANY {
                    slots.insert(self.slot_affected_by_hostless_path(namespace, item, path));
                }
                let mut rivals = self.index.all(item.slot(namespace));
                next_in_line.extend(rivals.find(|rival| rival.ingress.name != ingress.name));
            }
            let scope = Scope::in_namespace(namespace, &item.host);
            if affects_whole_hosts {
                slots.insert(Slot::WithRoutes(scope).into());
            }
            // A canary takes a part of the traffic of an equal rule in another Ingress. It works
            // only while that rule exists, and only if it is that rule's oldest canary.
            if self.canary_ingress_count > 0
                && let Some(rule) = item.kind.path_and_type()
            {
                slots.insert(Slot::Canary(scope, rule).into());
            }
        }
        let in_slots = slots.into_iter().flat_map(|slot| self.index.all(slot));
        let claimants = in_slots.chain(next_in_line);
        let names = BTreeSet::from_iter(claimants.map(|claimant| &*claimant.ingress.name));
        names.into_iter().cloned().collect()
    }

    /// Returns the slot of the Ingresses that may win or lose a host because `item`, a host, is
    /// added or removed. Returns `None` if no other namespace competes for the host.
    fn slot_affected_by_host(&self, namespace: &str, item: &Item) -> Option<Key> {
        // This is `*.test` both for `a.test` and for `*.test` itself. A host without a dot has no
        // wildcard, and gets the empty name, whose slots have no claimants.
        let wildcard = wildcard_of(&item.host).unwrap_or_default();
        let wildcard_slot = Key::from(Slot::host(&wildcard));
        // This slot lists the Ingresses with the wildcard, or with a host that it matches.
        let domain = Slot::WithHostInDomain(&wildcard);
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
        let root_slot = Scope::HOSTLESS.prefix_key("");
        if self.may_change_reservation(namespace, item, root_slot, Slot::WithHostlessPaths) {
            return Slot::WithHostlessPaths.into();
        }
        // Only paths with the same first segment can compete, such as `/a` and `/a/b`.
        first_segment_list(path).into()
    }

    /// Whether adding or removing `item` may change what a cover reserves. `covered` lists the
    /// Ingresses with a host or path that the cover matches. Only two items matter: the cover
    /// itself, and the earliest one in `covered`.
    fn may_change_reservation(
        &self,
        namespace: &str,
        item: &Item,
        cover_slot: Key,
        covered: Slot<'_>,
    ) -> bool {
        let is_cover = item.slot(namespace) == cover_slot;
        if is_cover {
            return true;
        }
        // A lower rank means an earlier claim.
        let earliest = self.index.first(covered);
        let is_earliest = earliest.is_none_or(|earliest| item.rank <= earliest.rank);
        is_earliest && self.index.first(cover_slot).is_some()
    }
}

/// Describes the conflict between `item` of `ingress` and the `earliest` rule for its path, or
/// returns `None` if there is no conflict.
fn describe_conflict(earliest: Claimant<'_>, ingress: &Rules, item: &Item) -> Option<&'static str> {
    if std::ptr::eq(earliest.item, item) {
        return None;
    }
    if earliest.namespace() == ingress.name.namespace.as_str() {
        if both_get_requests(earliest, ingress, item) {
            return None;
        }
        // Within a namespace, a rule that restricts access (is guarded) takes the path from an
        // older rule that does not.
        if ingress.options.is_guarded() && !earliest.ingress.options.is_guarded() {
            return Some(
                "is also in an older Ingress without access rules, which no longer serves it",
            );
        }
    }
    Some("is not served: an older rule has it")
}

/// Whether two rules in one slot both get requests, so that there is no conflict. This happens only
/// with regular expressions, in two cases.
fn both_get_requests(earliest: Claimant<'_>, ingress: &Rules, item: &Item) -> bool {
    // Without a host, different expressions share a slot if they start with the same literal
    // segments, as `/a/v[0-9]` and `/a/w.*` do.
    if earliest.item.kind.path_and_type() != item.kind.path_and_type() {
        return true;
    }
    // `path_and_type` ignores a trailing slash, so `/v[0-9]` and `/v[0-9]/` get here. The second
    // needs the slash, so it is the narrower one.
    let needs_slash = |kind: &Kind| {
        matches!(kind, Kind::Pattern(..))
            && kind.path_text() != "/"
            && kind.path_text().ends_with('/')
    };
    let (narrow, wide) = match (needs_slash(&earliest.item.kind), needs_slash(&item.kind)) {
        (true, false) => (earliest.ingress, ingress),
        (false, true) => (ingress, earliest.ingress),
        _ => return false,
    };
    // The narrow rule keeps its requests, unless the wide rule is guarded and it is not.
    narrow.options.is_guarded() || !wide.options.is_guarded()
}
