//! Raises the cluster's feature *level*, the version of the Raft log's entry formats
//! (`control/store/src/replication/level.rs`). The leader raises it once every member supports a higher one.
//!
//! The leader first checks the *roster*, where each server records its supported level when it
//! starts. Then it queries each member, which may have been downgraded since. An unreachable member
//! blocks the raise.
//!
//! ```text
//! level 1, members support 2, 2, 1    stays at 1
//! level 1, members support 2, 2, 2    rises to 2
//! ```

use caravel_peers::membership::Membership;
use caravel_peers::{Member, RosterError, roster};
use caravel_store::{Level, RaiseError, Target};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the leader checks whether the level can rise.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Raises the level whenever that is possible, and logs what blocks it. It never returns.
pub(crate) async fn follow(membership: Membership) {
    let mut logged = None;
    loop {
        match try_raise(&membership).await {
            Ok(obstacle) => {
                if obstacle != logged
                    && let Some(why) = &obstacle
                {
                    tracing::warn!("{why}");
                }
                logged = obstacle;
            }
            Err(error) => tracing::warn!("cannot raise the cluster's level: {error}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a member that supports no more than `level`, according to the roster `known`. Members
/// that are not on the roster are ignored.
fn blocking_member(level: Level, members: &[u64], known: &[Member]) -> Option<u64> {
    let on_roster = |id: &&u64| known.iter().find(|member| member.id == **id);
    members
        .iter()
        .find(|id| on_roster(id).is_some_and(|member| member.supports() <= level))
        .copied()
}

/// Raises the level if possible. Returns the reason if a member blocks that.
async fn try_raise(membership: &Membership) -> Result<Option<RaiseError>, RosterError> {
    let store = membership.store();
    let level = store.level();
    // The epoch is the leader's term, and is `None` unless this server is the leader.
    let epoch = *store.leadership().borrow();
    let Some(epoch) = epoch.filter(|_| store.supports() > level) else {
        return Ok(None);
    };
    // The supervisor reports this loop as stalled if the guard lives too long.
    let _stall_guard = caravel_supervisor::busy();
    let members = store.members().list();
    let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    if let Some(server) = blocking_member(level, &ids, &roster::all(&store.snapshot())?) {
        return Ok(Some(RaiseError::Unsupported { server, level }));
    }
    let mut reports = BTreeMap::from([(store.identity().node, store.supports())]);
    for member in members {
        if reports.contains_key(&member.id) {
            continue;
        }
        let target = Target {
            id: member.id,
            address: member.address,
        };
        if let Ok(seen) = membership.transport().observe(&target).await {
            // A release from before levels reports 0, which means the first level.
            reports.insert(target.id, Level::from_reported(seen.supports));
        }
    }
    Ok(match store.raise(epoch, &reports).await {
        // After a lost leadership or an unknown outcome, the leader's next check tries again.
        Ok(_) | Err(RaiseError::Deposed | RaiseError::Unknown) => None,
        Err(obstacle) => Some(obstacle),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_roster_names_the_member_that_blocks_a_raise() {
        // Each pair is a server's ID and the level that it supports.
        let known: Vec<Member> = [(1, 2), (2, 0), (3, 1), (4, 2)]
            .into_iter()
            .map(|(id, supports)| Member {
                id,
                supports,
                ..Member::default()
            })
            .collect();
        for (name, level, members, expected) in [
            (
                "a member supports only the current level",
                1,
                &[1, 3][..],
                Some(3),
            ),
            ("a member's release reports no level", 1, &[1, 2], Some(2)),
            ("all members support a higher level", 1, &[1, 4], None),
            ("a member is not on the roster yet", 1, &[1, 9], None),
            ("servers that are not members are ignored", 1, &[4], None),
        ] {
            assert_eq!(
                blocking_member(Level(level), members, &known),
                expected,
                "{name}"
            );
        }
    }
}
