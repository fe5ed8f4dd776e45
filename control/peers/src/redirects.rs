//! A *redirect* holds the new address of a Raft member that has moved. It is used until a quorum
//! has stored that address in the Raft membership (ADR 75).

use caravel_store::Target;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The lifetime of a redirect. It can be short, because a server that has moved keeps announcing
/// its address until the membership has it.
const TTL: Duration = Duration::from_secs(30);

struct Redirect {
    from: String,
    to: String,
    expires: Instant,
}

/// The redirects, by member ID.
#[derive(Default)]
pub(crate) struct Redirects(Mutex<BTreeMap<u64, Redirect>>);

impl Redirects {
    /// Records that `member` was found at `address`. `member.address` is the address that the Raft
    /// membership stores.
    pub fn insert(&self, member: &Target, address: &str, now: Instant) {
        let redirect = Redirect {
            from: member.address.clone(),
            to: address.to_owned(),
            expires: now + TTL,
        };
        let previous = self.0.lock().insert(member.id, redirect);
        if member.address != address && previous.is_none_or(|previous| previous.to != address) {
            tracing::info!(
                server = member.id,
                address,
                "found a server at a new address"
            );
        }
    }

    /// Returns the member at its new address, if it has a redirect. The redirect is removed if the
    /// address in the Raft membership has changed.
    pub fn resolve(&self, member: &Target, now: Instant) -> Option<Target> {
        let mut redirects = self.0.lock();
        let redirect = redirects.get(&member.id)?;
        if redirect.from != member.address || now >= redirect.expires {
            redirects.remove(&member.id);
            return None;
        }
        Some(Target {
            id: member.id,
            address: redirect.to.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_lasts_until_it_expires_or_the_membership_changes() {
        let (redirects, now) = (Redirects::default(), Instant::now());
        let at = |address: &str| Target {
            id: 2,
            address: address.into(),
        };
        let resolve = |address, time| redirects.resolve(&at(address), time).map(|to| to.address);
        // In the first case the redirect expires, and in the second the membership gets the new
        // address. Both remove the redirect for good.
        for (stored, time) in [("old", now + TTL), ("new", now)] {
            redirects.insert(&at("old"), "new", now);
            assert_eq!(resolve("old", now).as_deref(), Some("new"));
            assert_eq!(resolve(stored, time), None);
            assert_eq!(resolve("old", now), None);
        }
    }
}
