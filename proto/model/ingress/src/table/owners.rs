//! Decides which namespace owns a host of an Ingress, or a path in a rule without a host.
//!
//! An Ingress *claims* each such host or path. A claim's `Rank` says when it was made, and the
//! earliest claim wins.
//!
//! A wildcard or a path prefix that matches a narrower claim is a *cover* of that claim. A cover
//! usually *reserves* all that it matches for its own namespace. It reserves nothing if another
//! namespace used the domain first, so that one tenant cannot block a shared domain. Such a cover
//! is *idle*. For the namespaces `a` and `b`:
//!
//! ```text
//! a claims *.test, then b claims x.test: *.test reserves x.test, so a serves it
//! b claims x.test, then a claims *.test: *.test is idle, so b serves x.test
//! ```

use caravel_gateway::path::normal;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot};
use crate::rules::wildcard_of;
use crate::tenancy::claims::{Claim, Rank};

impl Table {
    /// Backdates a namespace's new claim: returns the earlier rank that the claim inherits, or
    /// `None` if it ranks by the current time.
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
        // A *slot* is the index key under which all claimants of one host or path are listed.
        // `covers` lists the widest cover first.
        let (slot, covers): (Key, _) = match claim {
            Claim::Host(host) => (Slot::host(host).into(), Vec::from_iter(self.wildcard(host))),
            Claim::ExactPath(path) => (Slot::Exact(hostless, path).into(), self.prefixes(path)),
            Claim::PathPrefix(path) => (hostless.prefix(path), self.prefixes(path)),
            Claim::DefaultBackend => (Slot::Default(hostless).into(), Vec::new()),
            Claim::DefaultCertificate => (Slot::Certificate(hostless).into(), Vec::new()),
        };
        let is_own = |claimant: &Claimant<'_>| claimant.namespace() == namespace;
        // Another Ingress of the namespace has the same claim. Sharing its rank lets the namespace
        // move a host between two Ingresses while another namespace waits for that host.
        if let Some(same_claim) = self.index.distinct_claimants(slot).find(is_own) {
            return Some(same_claim.rank);
        }
        // The namespace's own cover has reserved this host or path, and nobody has won it yet.
        if let Some(narrowest) = covers.last()
            && is_own(narrowest)
            && self.winner(slot, &covers).is_none()
            && self.reserves(narrowest)
        {
            return Some(narrowest.rank);
        }
        self.before_idle_covers(namespace, claim, slot, &covers)
    }

    /// The rank just before the earliest idle cover of another namespace. This keeps the claim safe
    /// if that cover stops being idle. For example:
    ///
    /// 1. `b` claims `x.test`. Then `a` claims `*.test`, which is idle.
    /// 2. `b` claims `y.test`, which gets the rank just before `*.test`.
    /// 3. `b` deletes `x.test`. Without that rank, `*.test` would now take `y.test` away from `b`.
    fn before_idle_covers(
        &self,
        namespace: &str,
        claim: Claim<'_>,
        slot: Key,
        covers: &[Claimant<'_>],
    ) -> Option<Rank> {
        let reserving = Vec::from_iter(covers.iter().filter(|cover| self.reserves(cover)));
        // Only the narrowest reserving cover can block the claim.
        let is_blocked = reserving
            .last()
            .is_some_and(|cover| !self.is_open_to(cover, namespace));
        if is_blocked || self.index.first(slot).is_some() {
            return None;
        }
        // Search all claimants of each wildcard or prefix, not only its winner in `covers`, because
        // a loser takes over when the winner is deleted.
        let cover_slots: Vec<Key> = match claim {
            Claim::Host(host) => vec![Slot::host(&wildcard_of(host)?).into()],
            Claim::ExactPath(path) | Claim::PathPrefix(path) => {
                Scope::HOSTLESS.prefixes(path).collect()
            }
            Claim::DefaultBackend | Claim::DefaultCertificate => return None,
        };
        // Here every claimant of another namespace counts as idle, unless it is in `reserving`.
        let is_idle = |other: &Claimant<'_>| {
            let is_same = |cover: &&Claimant<'_>| {
                cover.key == other.key && cover.namespace() == other.namespace()
            };
            other.namespace() != namespace && !reserving.iter().any(is_same)
        };
        let idle = cover_slots
            .into_iter()
            .filter_map(|key| self.index.distinct_claimants(key).find(is_idle));
        idle.map(|other| other.rank).min().map(Rank::previous)
    }

    /// The namespace that owns a host, by claiming either the host itself or a matching wildcard.
    pub fn namespace_of(&self, host: &str) -> Option<&str> {
        let owner = self.host_owners(host).next()?;
        Some(owner.namespace())
    }

    /// The winning claimant of exactly this host. A wildcard may block all of its claimants.
    pub(super) fn owner(&self, host: &str) -> Option<Claimant<'_>> {
        let slot = Slot::host(host).into();
        let first = self.index.first(slot)?;
        match self.wildcard(host) {
            Some(cover) => self.winner(slot, &[cover]),
            None => Some(first),
        }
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
        let mut winners = Vec::new();
        // The winners of the shorter prefixes are the covers of the next one.
        for slot in Scope::HOSTLESS.prefixes(path) {
            if let Some(winner) = self.winner(slot, &winners) {
                winners.push(winner);
            }
        }
        winners
    }

    /// The earliest claimant of a slot that no cover blocks. `covers` are the wildcard or the
    /// prefixes that also match the slot, the widest first.
    pub(super) fn winner(&self, slot: Key, covers: &[Claimant<'_>]) -> Option<Claimant<'_>> {
        self.index.distinct_claimants(slot).find(|claimant| {
            // A cover can block the claimant only if it is older and not idle. If there are several
            // such covers, the narrowest decides. A prefix is not a cover of itself.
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
    /// claim in that domain. Likewise, the prefix `/` (stored as an empty path) reserves only if
    /// its namespace made the first claim without a host. Longer prefixes always reserve.
    fn reserves(&self, cover: &Claimant<'_>) -> bool {
        let all_matched_claims = match cover.item.path() {
            // A cover without a path is a wildcard host.
            None => Slot::Domain(&cover.item.host),
            Some("") => Slot::Hostless,
            Some(_) => return true,
        };
        let first = self.index.first(all_matched_claims);
        first.is_some_and(|first| first.namespace() == cover.namespace())
    }

    /// Whether the cover allows this narrower claim. `Rank::Created` marks a claim from an older
    /// release, in which covers reserved nothing, so such a claim is always allowed.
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
