//! The chaos scenario for servers that are far apart. High latency and packet loss must not change
//! the leader, and a failover must still work.

use super::{FOLLOWER_1, FOLLOWER_2, LEADER, Parameters, Step};

pub(super) fn rounds(parameters: &Parameters) -> Vec<Step> {
    let steady = vec![
        Step::RunLoad(parameters.pause),
        Step::AwaitWrites(20),
        Step::ExpectSameLeader,
    ];
    let one_is_far = vec![
        Step::AssignRoles,
        Step::DelayLinks(vec![(FOLLOWER_1, LEADER), (FOLLOWER_1, FOLLOWER_2)]),
    ];
    // The earlier delays still apply, so this adds the only remaining link.
    let all_are_far = vec![Step::DelayLinks(vec![(LEADER, FOLLOWER_2)])];
    let failover = vec![
        Step::Kill(vec![LEADER]),
        Step::AwaitWrites(20),
        Step::Start(vec![LEADER]),
        Step::AwaitReady,
        Step::HealAll,
        Step::AwaitWrites(20),
    ];
    [one_is_far, steady.clone(), all_are_far, steady, failover].concat()
}
