//! Decides which namespace owns a host, or a *hostless* path, which is in a rule without a host.
//!
//! An Ingress *claims* each such host or path. The table's index lists the *claimants* of one host
//! or path in a *slot*, sorted by `Rank`, which says when the claim was made. The *winner* is the
//! earliest claimant that no cover blocks, and the *owner* is the winner's namespace.
//!
//! A wildcard or a path prefix that matches a narrower claim is a *cover* of that claim. A cover
//! usually *reserves* all that it matches: it blocks later claims of other namespaces. It reserves
//! nothing if another namespace used the domain first, so that one tenant cannot block a shared
//! domain. Such a cover is *idle*. For the namespaces `a` and `b`:
//!
//! ```text
//! a claims *.test, then b claims x.test: *.test reserves x.test, so a serves it
//! b claims x.test, then a claims *.test: *.test is idle, so b serves x.test
//! ```
//!
//! When a claim is made, [`Table::inherited`] may backdate it, so that deleting another claim later
//! does not take the host or path from its owner.

use caravel_gateway::path::normal;

use super::Table;
use super::index::{Claimant, Key, Scope, Slot};
use crate::rules::wildcard_of;
use crate::tenancy::claims::{Claim, Rank};

impl Table {
    /// The namespace that owns a host, by claiming either the host itself or a matching wildcard.
    pub fn namespace_of(&self, host: &str) -> Option<&str> {
        let winner = self.winners_of_host_and_wildcard(host).next()?;
        Some(winner.namespace())
    }

    /// The winner of exactly this host. `None` if it has no claimants, or a wildcard blocks them
    /// all.
    pub(super) fn winner_of_host(&self, host: &str) -> Option<Claimant<'_>> {
        let slot = Slot::host(host).into();
        let first = self.index.first(slot)?;
        match self.winner_of_wildcard(host) {
            Some(cover) => self.winner_of_slot(slot, &[cover]),
            None => Some(first),
        }
    }

    /// The winner of `*.test` for the host `x.test`. Nothing covers a wildcard, so this is its
    /// earliest claimant.
    pub(super) fn winner_of_wildcard(&self, host: &str) -> Option<Claimant<'_>> {
        if self.wildcard_ingress_count == 0 {
            return None;
        }
        let (_, parent) = host
            .split_once('.')
            .filter(|(label, _)| !label.is_empty())?;
        self.index.first(Slot::Wildcard(parent))
    }

    /// The winner of each hostless prefix that matches `path`, the shortest prefix first.
    pub(super) fn winners_of_prefixes(&self, path: &str) -> Vec<Claimant<'_>> {
        let mut winners = Vec::new();
        // The winners of the shorter prefixes are the covers of the next one.
        for slot in Scope::HOSTLESS.prefix_keys(path) {
            if let Some(winner) = self.winner_of_slot(slot, &winners) {
                winners.push(winner);
            }
        }
        winners
    }

    /// The earliest claimant of a slot that no cover blocks. `covers` are the wildcard or the
    /// prefixes that also match the slot, the widest first.
    pub(super) fn winner_of_slot(
        &self,
        slot: Key,
        covers: &[Claimant<'_>],
    ) -> Option<Claimant<'_>> {
        self.index.distinct_claimants(slot).find(|claimant| {
            // A cover can block the claimant only if it is older and not idle. If there are several
            // such covers, the narrowest decides. A prefix is not a cover of itself.
            let mut earlier = covers.iter().filter(|cover| cover.rank < claimant.rank);
            let cover = earlier.rfind(|cover| cover.key != slot && self.reserves(cover));
            cover.is_none_or(|cover| self.allows_narrower_claim(cover, claimant))
        })
    }

    /// Whether the cover is not idle. A wildcard reserves only if its namespace made the first
    /// claim in that domain. Likewise, the prefix `/` (stored as an empty path) reserves only if
    /// its namespace made the first claim without a host. Longer prefixes always reserve.
    fn reserves(&self, cover: &Claimant<'_>) -> bool {
        let all_matched_claims = match cover.item.literal_path() {
            // A cover without a path is a wildcard host.
            None => Slot::WithHostInDomain(&cover.item.host),
            Some("") => Slot::WithHostlessPaths,
            Some(_) => return true,
        };
        let first = self.index.first(all_matched_claims);
        first.is_some_and(|first| first.namespace() == cover.namespace())
    }

    /// Whether a reserving cover lets `claimant` win. `Rank::Created` marks a claim from an older
    /// release, in which covers reserved nothing, so such a claim is always allowed.
    fn allows_narrower_claim(&self, cover: &Claimant<'_>, claimant: &Claimant<'_>) -> bool {
        matches!(claimant.rank, Rank::Created(_)) || self.is_open_to(cover, claimant.namespace())
    }

    /// Whether the host or path of `winner` belongs to `namespace`, or is shared with it.
    pub(super) fn is_open_to(&self, winner: &Claimant<'_>, namespace: &str) -> bool {
        let is_shared = |sharer: Claimant<'_>| sharer.ingress.shared_with.contains(namespace);
        winner.namespace() == namespace || self.sharing_ingress(winner).is_some_and(is_shared)
    }

    /// The owner's Ingress that shares the host or path of `winner` with other namespaces, through
    /// the annotation `shared-with`.
    pub(super) fn sharing_ingress(&self, winner: &Claimant<'_>) -> Option<Claimant<'_>> {
        let slot = Slot::WithSharedClaim(winner.namespace(), winner.key);
        self.index.first(slot)
    }

    /// The namespaces whose rules are served on the host that `winner` has won: the owner first,
    /// and then the namespaces that the owner shares the host with.
    pub(super) fn served_namespaces<'a>(&'a self, winner: Claimant<'a>) -> Vec<&'a str> {
        let mut namespaces = vec![winner.namespace()];
        if let Some(sharer) = self.sharing_ingress(&winner) {
            let others = self
                .index
                .distinct_claimants(winner.key)
                .map(|claimant| claimant.namespace());
            let is_guest = |other: &&str| {
                *other != winner.namespace() && sharer.ingress.shared_with.contains(other)
            };
            namespaces.extend(others.filter(is_guest));
        }
        namespaces
    }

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
        // `covers` lists the widest cover first.
        let (slot, covers): (Key, _) = match claim {
            Claim::Host(host) => (
                Slot::host(host).into(),
                Vec::from_iter(self.winner_of_wildcard(host)),
            ),
            Claim::ExactPath(path) => (
                Slot::Exact(hostless, path).into(),
                self.winners_of_prefixes(path),
            ),
            Claim::PathPrefix(path) => (hostless.prefix_key(path), self.winners_of_prefixes(path)),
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
        // Other namespaces may be waiting for it. With the cover's rank, the claim stays ahead of
        // them even if the cover is deleted.
        if let Some(narrowest) = covers.last()
            && is_own(narrowest)
            && self.winner_of_slot(slot, &covers).is_none()
            && self.reserves(narrowest)
        {
            return Some(narrowest.rank);
        }
        self.rank_before_idle_covers(namespace, claim, slot, &covers)
    }

    /// The rank just before the earliest idle cover of another namespace. This keeps the claim safe
    /// if that cover stops being idle. For example:
    ///
    /// 1. `b` claims `x.test`. Then `a` claims `*.test`, which is idle.
    /// 2. `b` claims `y.test`, which gets the rank just before `*.test`.
    /// 3. `b` deletes `x.test`. Without that rank, `*.test` would now take `y.test` away from `b`.
    fn rank_before_idle_covers(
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
        // Only a claim that is served needs protection. And if the slot has a claimant, which is of
        // another namespace, backdating could overtake that claimant.
        if is_blocked || self.index.first(slot).is_some() {
            return None;
        }
        // Search all claimants of each wildcard or prefix, not only its winner in `covers`, because
        // a loser takes over when the winner is deleted.
        let cover_slots: Vec<Key> = match claim {
            Claim::Host(host) => vec![Slot::host(&wildcard_of(host)?).into()],
            Claim::ExactPath(path) | Claim::PathPrefix(path) => {
                Scope::HOSTLESS.prefix_keys(path).collect()
            }
            Claim::DefaultBackend | Claim::DefaultCertificate => return None,
        };
        // This holds for another namespace's idle covers, and for its covers that have lost.
        let may_reserve_later = |other: &Claimant<'_>| {
            let is_same = |cover: &&Claimant<'_>| {
                cover.key == other.key && cover.namespace() == other.namespace()
            };
            other.namespace() != namespace && !reserving.iter().any(is_same)
        };
        let future_covers = cover_slots
            .into_iter()
            .filter_map(|key| self.index.distinct_claimants(key).find(may_reserve_later));
        future_covers
            .map(|other| other.rank)
            .min()
            .map(Rank::previous)
    }
}
