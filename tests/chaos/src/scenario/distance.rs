//! The chaos scenario for servers that are far apart. High latency and packet loss must not change
//! the leader, and a failover must still work.
//!
//! `Step::Roles` finds the current leader, and calls the followers `FIRST` and `SECOND`.
//! `Step::Load` lets the clients run for some time, and `Step::Written(n)` waits for `n`
//! acknowledged writes. `Step::Delay` adds latency and loss between each pair of servers, until
//! `Step::Heal`.

use super::{FIRST, LEADER, Length, SECOND, Step};

pub(super) fn rounds(length: &Length) -> Vec<Step> {
    let steady = vec![
        Step::Load(length.pause),
        Step::Written(20),
        Step::SameLeader,
    ];
    let one_is_far = vec![
        Step::Roles,
        Step::Delay(vec![(FIRST, LEADER), (FIRST, SECOND)]),
    ];
    // The earlier delays still apply, so this adds the only remaining link.
    let all_are_far = vec![Step::Delay(vec![(LEADER, SECOND)])];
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
