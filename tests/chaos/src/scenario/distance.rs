//! The chaos scenario for servers that are far apart. High latency and packet loss must not change
//! the leader, and a failover must still work.
//!
//! `Step::Roles` finds the current leader and followers. `Step::Load` lets the clients run for some
//! time, and `Step::Written(n)` waits for `n` acknowledged writes. `Step::Delay` adds latency and
//! loss between each pair of servers, until `Step::Heal`.

use super::{FOLLOWER_1, FOLLOWER_2, LEADER, Parameters, Step};

pub(super) fn rounds(parameters: &Parameters) -> Vec<Step> {
    let steady = vec![
        Step::Load(parameters.pause),
        Step::Written(20),
        Step::SameLeader,
    ];
    let one_is_far = vec![
        Step::Roles,
        Step::Delay(vec![(FOLLOWER_1, LEADER), (FOLLOWER_1, FOLLOWER_2)]),
    ];
    // The earlier delays still apply, so this adds the only remaining link.
    let all_are_far = vec![Step::Delay(vec![(LEADER, FOLLOWER_2)])];
    let failover = vec![
        Step::Kill(vec![LEADER]),
        Step::Written(20),
        Step::Start(vec![LEADER]),
        Step::Ready,
        Step::Heal,
        Step::Written(20),
    ];
    [one_is_far, steady.clone(), all_are_far, steady, failover].concat()
}
