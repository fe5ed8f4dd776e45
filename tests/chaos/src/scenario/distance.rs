//! Servers that are far apart, on links that lose packets.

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
