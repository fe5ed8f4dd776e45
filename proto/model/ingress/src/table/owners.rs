//! Decides which namespace owns a host, or a path in a *hostless* rule (one without a host).
//! `Table` is the routing table of all Ingresses.
//!
//! A *claim* is such a host or path in an Ingress. A claim's *rank* says when the claim was made,
//! and the lowest rank wins. The table's index has one *slot* for each host or path, which lists
//! the competing claims, its *claimants*, by rank. `index.first` returns a slot's earliest
//! claimant, and `index.distinct_claimants` iterates over its claimants, with one for each rank and
//! namespace.
//!
//! A *cover* is a wildcard or prefix that also matches a narrower claim. The cover *reserves* the
//! narrower host or path for the cover's namespace, so other namespaces cannot claim it later. In
//! this example, `a` and `b` are namespaces:
//!
//! ```text
//! a claims *.test, then b claims x.test: a serves x.test
//! b claims x.test, then a claims *.test: b serves x.test, and *.test reserves nothing
//! ```
//!
//! As the second line shows, a wildcard or the prefix `/` reserves nothing if another namespace had
//! already claimed something that it matches. Otherwise one tenant could block a shared domain for
//! all other tenants. A cover that reserves nothing is *idle*.
//!
//! If `b` deletes its Ingress, `*.test` stops being idle. It would then take away the hosts that
//! other namespaces claimed while it was idle. To prevent that, a claim that is made under an idle
//! cover gets a rank just before the cover's rank.

use caravel_gateway::path::normal;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot};
use crate::rules::wildcard_of;
use crate::tenancy::claims::{Claim, Rank};

impl Table {
    /// Returns the rank that a namespace's new claim gets instead of the current time, if any. If
    /// the namespace has already claimed or reserved the same host or path, the new claim inherits
    /// that rank. The namespace can thus move a host from one Ingress to another while a second
    /// namespace waits for that host. Otherwise, see [`Self::before_idle_covers`].
    pub fn inherited(&self, namespace: &str, claim: Claim<'_>) -> Option<Rank> {
        let hostless = Scope::HOSTLESS;
        // Paths are compared in their canonical spelling.
        let path = match claim {
            Claim::ExactPath(path) | Claim::PathPrefix(path) => normal(path),
            _ => "".into(),
        };
        let claim = match claim {
            Claim::ExactPath(_) => Claim::ExactPath(&path),
            Claim::PathPrefix(_) => Claim::PathPrefix(&path),
            other => other,
        };
        let (slot, covers): (Key, _) = match claim {
            Claim::Host(host) => (Slot::host(host).into(), Vec::from_iter(self.wildcard(host))),
            Claim::ExactPath(path) => (Slot::Exact(hostless, path).into(), self.prefixes(path)),
            Claim::PathPrefix(path) => (hostless.prefix(path), self.prefixes(path)),
            Claim::DefaultBackend => (Slot::Default(hostless).into(), Vec::new()),
            Claim::DefaultCertificate => (Slot::Certificate(hostless).into(), Vec::new()),
        };
        let is_own = |claimant: &Claimant<'_>| claimant.namespace() == namespace;
        let is_free = self.winner(slot, &covers).is_none();
        let cover = covers.last().copied();
        let cover = cover.filter(|cover| is_free && is_own(cover) && self.reserves(cover));
        let earlier = self.index.distinct_claimants(slot).find(is_own);
        let rank = earlier.or(cover).map(|claimant| claimant.rank);
        rank.or_else(|| self.before_idle_covers(namespace, claim, slot, &covers))
    }

    /// The rank just before the earliest idle cover of another namespace. Returns `None` if there
    /// is no such cover, if the slot already has a claimant, or if a cover blocks the claim.
    fn before_idle_covers(
        &self,
        namespace: &str,
        claim: Claim<'_>,
        slot: Key,
        covers: &[Claimant<'_>],
    ) -> Option<Rank> {
        let reserving = Vec::from_iter(covers.iter().filter(|cover| self.reserves(cover)));
        let is_blocked = reserving
            .last()
            .is_some_and(|cover| !self.is_open_to(cover, namespace));
        if is_blocked || self.index.first(slot).is_some() {
            return None;
        }
        let wider: Vec<Key> = match claim {
            Claim::Host(host) => vec![Slot::host(&wildcard_of(host)?).into()],
            Claim::ExactPath(path) | Claim::PathPrefix(path) => {
                Scope::HOSTLESS.prefixes(path).collect()
            }
            Claim::DefaultBackend | Claim::DefaultCertificate => return None,
        };
        let is_idle = |other: &Claimant<'_>| {
            let is_same = |cover: &&Claimant<'_>| {
                cover.key == other.key && cover.namespace() == other.namespace()
            };
            other.namespace() != namespace && !reserving.iter().any(is_same)
        };
        let idle = wider
            .into_iter()
            .filter_map(|key| self.index.distinct_claimants(key).find(is_idle));
        idle.map(|other| other.rank).min().map(Rank::previous)
    }

    /// The namespace that owns a host, by claiming either the host itself or a matching wildcard.
    pub fn namespace_of(&self, host: &str) -> Option<&str> {
        Some(self.host_owners(host).next()?.namespace())
    }

    pub(super) fn owner(&self, host: &str) -> Option<Claimant<'_>> {
        let slot = Slot::host(host).into();
        let first = self.index.first(slot)?;
        self.wildcard(host)
            .map_or(Some(first), |cover| self.winner(slot, &[cover]))
    }

    /// The namespaces whose rules for a host are served: the owner's namespace first, and then the
    /// namespaces that the owner shares the host with.
    pub(super) fn served_namespaces<'a>(&'a self, owner: Claimant<'a>) -> Vec<&'a str> {
        let mut namespaces = vec![owner.namespace()];
        if let Some(sharing) = self.sharing(&owner) {
            let others = self
                .index
                .distinct_claimants(owner.key)
                .map(|claimant| claimant.namespace());
            let is_guest = |other: &&str| {
                *other != owner.namespace() && sharing.rules.shared_with.contains(other)
            };
            namespaces.extend(others.filter(is_guest));
        }
        namespaces
    }

    /// Returns the winning claimant of each hostless prefix that matches `path`, the shortest
    /// prefix first.
    pub(super) fn prefixes(&self, path: &str) -> Vec<Claimant<'_>> {
        let mut served = Vec::new();
        for slot in Scope::HOSTLESS.prefixes(path) {
            served.extend(self.winner(slot, &served));
        }
        served
    }

    /// The earliest claimant of a slot that no cover blocks. `covers` are the wildcard or the
    /// prefixes that also match the slot, the widest first.
    pub(super) fn winner(&self, slot: Key, covers: &[Claimant<'_>]) -> Option<Claimant<'_>> {
        self.index.distinct_claimants(slot).find(|claimant| {
            let mut earlier = covers.iter().filter(|cover| cover.rank < claimant.rank);
            let cover = earlier.rfind(|cover| cover.key != slot && self.reserves(cover));
            cover.is_none_or(|cover| self.admits(cover, claimant))
        })
    }

    /// Returns the earliest claimant of the wildcard that matches `host`.
    pub(super) fn wildcard(&self, host: &str) -> Option<Claimant<'_>> {
        if self.wildcard_ingress_count == 0 {
            return None;
        }
        let (_, parent) = host
            .split_once('.')
            .filter(|(label, _)| !label.is_empty())?;
        self.index.first(Slot::Wildcard(parent))
    }

    /// Whether the cover is not idle. A wildcard reserves only if its namespace made the first
    /// claim in that domain. The prefix `/`, whose path is empty, reserves only if its namespace
    /// made the first hostless claim. Longer prefixes always reserve.
    fn reserves(&self, cover: &Claimant<'_>) -> bool {
        let space = match cover.item.path() {
            None => Slot::Domain(&cover.item.host),
            Some("") => Slot::Hostless,
            Some(_) => return true,
        };
        let first = self.index.first(space);
        first.is_some_and(|first| first.namespace() == cover.namespace())
    }

    /// Whether the cover allows this narrower claim. A claim that an older release stored has a
    /// `Rank::Created`. Such a claim is always allowed, because covers reserved nothing in that
    /// release.
    fn admits(&self, cover: &Claimant<'_>, claimant: &Claimant<'_>) -> bool {
        matches!(claimant.rank, Rank::Created(_)) || self.is_open_to(cover, claimant.namespace())
    }

    /// Whether the cover belongs to `namespace`, or is shared with it.
    pub(super) fn is_open_to(&self, cover: &Claimant<'_>, namespace: &str) -> bool {
        let is_shared = |sharer: Claimant<'_>| sharer.rules.shared_with.contains(namespace);
        cover.namespace() == namespace || self.sharing(cover).is_some_and(is_shared)
    }

    /// The owner's Ingress that shares this claim with other namespaces through the annotation
    /// `shared-with`.
    pub(super) fn sharing(&self, owner: &Claimant<'_>) -> Option<Claimant<'_>> {
        let slot = Slot::Sharing(owner.namespace(), owner.key);
        self.index.first(slot)
    }
}
