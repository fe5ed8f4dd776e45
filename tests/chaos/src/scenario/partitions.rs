//! The chaos scenario that cuts the network between five servers in every possible partition, and
//! in some asymmetric ways. For each set of cut links, it works out whether writes must succeed or
//! must fail.

use super::{FOLLOWER_1, LEADER, Parameters, Step, sample};

const SERVERS: usize = 5;
const MAJORITY: usize = SERVERS / 2 + 1;
/// The number of acknowledged writes that shows that the cluster works.
const ENOUGH_WRITES: usize = 20;

/// A directed link, as (from, to).
type Link = (usize, usize);

/// The cuts that are not complete partitions. Each function says whether the link (from, to) still
/// works.
const IRREGULAR: &[fn(usize, usize) -> bool] = &[
    // The leader can only send, or only receive. Then the same for a follower.
    |_, to| to != LEADER,
    |from, _| from != LEADER,
    |_, to| to != FOLLOWER_1,
    |from, _| from != FOLLOWER_1,
    // A ring: each server can send only to the next one.
    |from, to| to == (from + 1) % SERVERS,
    // A star: all working links have one server in common, the leader or a follower.
    |from, to| [from, to].contains(&LEADER),
    |from, to| [from, to].contains(&FOLLOWER_1),
];

/// Lists every partition into two or more groups, as the group number of each server. Groups are
/// numbered in the order of their first servers, so that no partition occurs twice. For example,
/// `[0, 1, 0, 1, 2]` puts servers 0 and 2 together, 1 and 3 together, and leaves server 4 alone.
fn partitions() -> Vec<Vec<usize>> {
    let mut all = vec![vec![0]];
    // Add one server at a time, to each existing group and to a new group.
    for _ in 1..SERVERS {
        let mut extended = Vec::new();
        for groups in &all {
            let new_group = groups.iter().max().map_or(0, |group| group + 1);
            for group in 0..=new_group {
                extended.push([&groups[..], &[group]].concat());
            }
        }
        all = extended;
    }
    // Drop the one result in which all servers are in group 0.
    all.retain(|groups| groups.iter().any(|group| *group > 0));
    all
}

/// The links for which `is_kept` is false.
fn cut_links(is_kept: impl Fn(usize, usize) -> bool) -> Vec<Link> {
    (0..SERVERS)
        .flat_map(|from| (0..SERVERS).map(move |to| (from, to)))
        .filter(|(from, to)| from != to && !is_kept(*from, *to))
        .collect()
}

/// Whether writes succeed while some links are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writes {
    /// Writes must succeed: there is a majority whose servers are all connected to each other.
    Succeed,
    /// Writes may succeed, depending on which server is the leader: some server is connected to a
    /// majority, but the servers of that majority are not all connected to each other.
    MaySucceed,
    /// Writes must fail: no server is connected to a majority.
    Fail,
}

/// Every set of servers that is a majority.
fn majorities() -> Vec<Vec<usize>> {
    let mut sets: Vec<Vec<usize>> = vec![Vec::new()];
    // Each server doubles the sets: every set so far occurs without it, and with it.
    for server in 0..SERVERS {
        for mut set in sets.clone() {
            set.push(server);
            sets.push(set);
        }
    }
    sets.retain(|set| set.len() >= MAJORITY);
    sets
}

fn writes(cut: &[Link]) -> Writes {
    let are_connected = |a: usize, b: usize| !cut.contains(&(a, b)) && !cut.contains(&(b, a));
    let mut result = Writes::Fail;
    for majority in majorities() {
        let reaches_all = |a: &usize| majority.iter().all(|b| are_connected(*a, *b));
        if majority.iter().all(reaches_all) {
            return Writes::Succeed;
        }
        if majority.iter().any(reaches_all) {
            result = Writes::MaySucceed;
        }
    }
    result
}

/// Returns the scenario's steps. It tries at most `parameters.cuts` sets of cut links, and keeps
/// each for the time `parameters.fault_duration`.
pub(super) fn rounds(parameters: &Parameters) -> Vec<Step> {
    let complete = partitions()
        .into_iter()
        .map(|groups| cut_links(|a, b| groups[a] == groups[b]));
    let all = complete.chain(IRREGULAR.iter().map(cut_links)).collect();
    sample(all, parameters.cuts)
        .flat_map(|links| {
            let meanwhile = match writes(&links) {
                Writes::Succeed => vec![
                    Step::RunLoad(parameters.fault_duration),
                    Step::AwaitWrites(ENOUGH_WRITES),
                ],
                Writes::MaySucceed => vec![Step::RunLoad(parameters.fault_duration)],
                Writes::Fail => vec![Step::ExpectNoWrites(parameters.fault_duration)],
            };
            // `AssignRoles` numbers the servers so that the current leader is `LEADER`.
            let begin = vec![Step::AssignRoles, Step::CutLinks(links)];
            let end = vec![
                Step::HealAll,
                Step::AwaitReady,
                Step::AwaitWrites(ENOUGH_WRITES),
            ];
            [begin, meanwhile, end].concat()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_partition_of_five_occurs_once() {
        let cuts = |groups: &Vec<usize>| cut_links(|a, b| groups[a] == groups[b]);
        let all: Vec<_> = partitions().iter().map(cuts).collect();
        // Five servers have 52 partitions (the Bell number), one of which cuts no link.
        assert_eq!(all.len(), 51);
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 51);
        let with = |expected| all.iter().filter(|cut| writes(cut) == expected).count();
        // The servers outside the majority can be one server (5 ways), a connected pair (10 ways),
        // or two isolated servers (10 ways).
        assert_eq!(with(Writes::Succeed), 5 + 10 + 10);
        // No other partition has a majority.
        assert_eq!(with(Writes::Fail), 26);
    }

    #[test]
    fn irregular_cuts_are_classified() {
        use Writes::{Fail, MaySucceed, Succeed};
        let seen: Vec<Writes> = IRREGULAR
            .iter()
            .map(|kept| writes(&cut_links(kept)))
            .collect();
        assert_eq!(
            seen,
            [
                Succeed, Succeed, Succeed, Succeed, Fail, MaySucceed, MaySucceed
            ]
        );
    }
}
