//! The chaos scenario that cuts the network between five servers in every possible partition, and
//! in some asymmetric ways. For each set of cut links, it works out whether writes must succeed or
//! must fail.
//!
//! `Step::Roles` numbers the servers so that the current leader is 0 (`LEADER`). `Step::Load` lets
//! the clients run, `Step::Written(n)` waits for `n` acknowledged writes, and `Step::Unwritten`
//! checks that no write is acknowledged.

use super::{FOLLOWER_1, LEADER, Parameters, Step, sample};

const SERVERS: usize = 5;
const MAJORITY: usize = SERVERS / 2 + 1;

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
/// numbered in the order of their first servers, so that no partition occurs twice.
fn partitions() -> Vec<Vec<usize>> {
    let mut all = vec![vec![0]];
    for _ in 1..SERVERS {
        all = all
            .iter()
            .flat_map(|groups| {
                let new = groups.iter().max().map_or(0, |group| group + 1);
                (0..=new).map(move |group| [&groups[..], &[group]].concat())
            })
            .collect();
    }
    all.retain(|groups| groups.iter().any(|group| *group > 0));
    all
}

/// The links for which `is_kept` is false.
fn cut(is_kept: impl Fn(usize, usize) -> bool) -> Vec<Link> {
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

fn writes(cut: &[Link]) -> Writes {
    let are_connected = |a, b| !cut.contains(&(a, b)) && !cut.contains(&(b, a));
    let sets = (0..1_usize << SERVERS).map(|set| {
        let members = (0..SERVERS).filter(|a| set >> a & 1 == 1);
        members.collect::<Vec<_>>()
    });
    // For each majority, count its hubs: the servers that are connected to all the others in it.
    let majorities = sets.filter(|set| set.len() >= MAJORITY).map(|set| {
        let reaches_all = |a: &&usize| set.iter().all(|b| are_connected(**a, *b));
        (set.iter().filter(reaches_all).count(), set.len())
    });
    majorities.fold(Writes::Fail, |best, (hubs, size)| match hubs {
        0 => best,
        _ if hubs == size => Writes::Succeed,
        _ if best == Writes::Succeed => best,
        _ => Writes::MaySucceed,
    })
}

/// Returns the scenario's steps. It tries at most `parameters.cuts` sets of cut links, and keeps
/// each for the time `parameters.hold`.
pub(super) fn rounds(parameters: &Parameters) -> Vec<Step> {
    let complete = partitions()
        .into_iter()
        .map(|groups| cut(|a, b| groups[a] == groups[b]));
    let all = complete.chain(IRREGULAR.iter().map(cut)).collect();
    sample(all, parameters.cuts)
        .flat_map(|links| {
            let meanwhile = match writes(&links) {
                Writes::Succeed => vec![Step::Load(parameters.hold), Step::Written(20)],
                Writes::MaySucceed => vec![Step::Load(parameters.hold)],
                Writes::Fail => vec![Step::Unwritten(parameters.hold)],
            };
            let begin = vec![Step::Roles, Step::Cut(links)];
            let end = vec![Step::Heal, Step::Ready, Step::Written(20)];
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
        let cuts = |groups: &Vec<usize>| cut(|a, b| groups[a] == groups[b]);
        let all: Vec<_> = partitions().iter().map(cuts).collect();
        assert_eq!(all.len(), 51);
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 51);
        let with = |expected| all.iter().filter(|cut| writes(cut) == expected).count();
        // The servers outside the majority can be one server (5 ways), a connected pair (10 ways),
        // or two isolated servers (10 ways).
        assert_eq!(with(Writes::Succeed), 5 + 10 + 10);
        assert_eq!(with(Writes::Fail), 26);
    }

    #[test]
    fn irregular_cuts_are_classified() {
        use Writes::{Fail, MaySucceed, Succeed};
        let seen: Vec<Writes> = IRREGULAR.iter().map(|kept| writes(&cut(kept))).collect();
        assert_eq!(
            seen,
            [
                Succeed, Succeed, Succeed, Succeed, Fail, MaySucceed, MaySucceed
            ]
        );
    }
}
