//! The read index: a leader serves a linearizable read once a quorum has answered requests that it sent after the read began.
//!
//! openraft checks that too, but takes the answer to an append for the answer to any later one that ends at the same entry. A leader
//! that was paused finds such answers in its sockets, and would serve stale reads. So answers are also counted here (ADR 69).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::timeout;

use super::machine::Raft;
use super::transport::Target;
use super::{LogId, TypeConfig};
use crate::replication::propose::target;

/// When a request was sent: in which term, and after how many reads had begun. A replica leads once at most in a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sent {
    term: u64,
    reads: u64,
}

/// Why this replica has no read index.
pub(crate) enum Unconfirmed {
    /// Another one leads.
    Follows(Target),
    NoQuorum,
}

/// The newest request of this replica that each other one has accepted as its leader's.
#[derive(Default)]
pub(crate) struct Confirmations {
    reads: AtomicU64,
    newest: watch::Sender<BTreeMap<u64, Sent>>,
}

impl Confirmations {
    /// To be called before `request` is sent.
    pub fn stamp(&self, request: &AppendEntriesRequest<TypeConfig>) -> Sent {
        Sent {
            term: request.vote.leader_id.term,
            reads: self.reads.load(Ordering::SeqCst),
        }
    }

    pub fn record(&self, follower: u64, sent: Sent) {
        self.newest.send_if_modified(|newest| {
            let is_newer = newest.get(&follower) < Some(&sent);
            if is_newer {
                newest.retain(|_, other| other.term >= sent.term);
                newest.insert(follower, sent);
            }
            is_newer
        });
    }

    /// How far a replica must have applied for a read that begins now to be linearizable.
    pub async fn read_index(&self, raft: &Raft) -> Result<LogId, Unconfirmed> {
        let reads = self.reads.fetch_add(1, Ordering::SeqCst) + 1;
        // This sends the heartbeats.
        let index = match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((index, _)) => *index.log_id(),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(leader))) => {
                return Err(target(&leader).map_or(Unconfirmed::NoQuorum, Unconfirmed::Follows));
            }
            Err(_) => return Err(Unconfirmed::NoQuorum),
        };
        // The index is never below the leader's first entry, so it has the leader's term.
        let term = index.leader_id.term;
        let within = Duration::from_millis(raft.config().election_timeout_max);
        match timeout(within, self.confirmed(raft, Sent { term, reads })).await {
            Ok(true) => Ok(index),
            Ok(false) | Err(_) => Err(Unconfirmed::NoQuorum),
        }
    }

    /// Waits until a quorum has confirmed this leader since `begun`. False if its term ends first.
    async fn confirmed(&self, raft: &Raft, begun: Sent) -> bool {
        let (mut newest, mut metrics) = (self.newest.subscribe(), raft.server_metrics());
        loop {
            {
                let server = metrics.borrow_watched();
                if server.vote.leader_id.term > begun.term {
                    return false;
                }
                let configs = server.membership_config.membership().get_joint_config();
                if is_confirmed(configs, server.id, &newest.borrow_and_update(), begun) {
                    return true;
                }
            }
            let goes_on = tokio::select! {
                biased;
                changed = newest.changed() => changed.is_ok(),
                changed = metrics.changed() => changed.is_ok(),
            };
            if !goes_on {
                return false;
            }
        }
    }
}

/// Whether a majority of each voter set has confirmed the leader `me` since `begun`, in that same term.
fn is_confirmed(
    configs: &[BTreeSet<u64>],
    me: u64,
    newest: &BTreeMap<u64, Sent>,
    begun: Sent,
) -> bool {
    let is_fresh = |sent: &Sent| sent.term == begun.term && sent.reads >= begun.reads;
    let confirms = |id: &&u64| **id == me || newest.get(id).is_some_and(is_fresh);
    configs
        .iter()
        .all(|voters| voters.iter().filter(confirms).count() * 2 > voters.len())
}

/// The unanswered requests of one stream of appends, each with the entry that it ends at.
///
/// An answer names only that entry, and a transport may leave out an empty request. So an answer stands for the oldest one that ends there.
#[derive(Default)]
pub(crate) struct Unanswered(VecDeque<(Option<LogId>, Sent)>);

impl Unanswered {
    pub fn push(&mut self, last: Option<LogId>, sent: Sent) {
        self.0.push_back((last, sent));
    }

    /// A request that was sent no later than the one which the follower answered with `matched`.
    pub fn acknowledge(&mut self, matched: Option<LogId>) -> Option<Sent> {
        let before = self.0.partition_point(|(last, _)| *last < matched);
        let is_exact = self.0.get(before).is_some_and(|(last, _)| *last == matched);
        let answered = self.0.drain(..before + usize::from(is_exact)).next_back();
        answered.map(|(_, sent)| sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;

    #[test]
    fn a_read_needs_newer_answers_of_its_term_from_each_majority() {
        let (three, joint) = (&[&[1, 2, 3][..]][..], &[&[1, 2, 3][..], &[1, 4, 5]][..]);
        // Server 1 reads for the 7th time in term 5. An answer is (follower, term, reads).
        for (configs, answers, expected) in [
            (&[&[1][..]][..], &[][..], true),
            (three, &[], false),
            (three, &[(2, 5, 7)], true),
            (three, &[(3, 5, 8)], true),
            (three, &[(2, 5, 6), (3, 5, 6)], false),
            (three, &[(2, 4, 7)], false),
            (three, &[(2, 6, 7)], false),
            (three, &[(4, 5, 7)], false),
            (joint, &[(2, 5, 7), (3, 5, 7)], false),
            (joint, &[(2, 5, 7), (5, 5, 7)], true),
            (&[&[2, 3]], &[(2, 5, 7)], false),
        ] {
            let sets = configs.iter().map(|ids| ids.iter().copied().collect());
            let newest = answers
                .iter()
                .map(|&(id, term, reads)| (id, Sent { term, reads }));
            let begun = Sent { term: 5, reads: 7 };
            let confirmed = is_confirmed(&sets.collect::<Vec<_>>(), 1, &newest.collect(), begun);
            assert_eq!(confirmed, expected, "{configs:?} {answers:?}");
        }
    }

    #[test]
    fn an_answer_stands_for_the_oldest_request_that_ends_at_its_entry() {
        let id = |index| Some(LogId::new(Vote::new(1, 1).leader_id, index));
        let sent = |reads| Sent { term: 1, reads };
        let mut unanswered = Unanswered::default();
        for (last, reads) in [(10, 1), (10, 2), (10, 3), (12, 4), (14, 5), (14, 6)] {
            unanswered.push(id(last), sent(reads));
        }
        for (matched, reads) in [
            (9, None),
            (10, Some(1)),
            (10, Some(2)),
            (13, Some(4)),
            (14, Some(5)),
            (14, Some(6)),
            (14, None),
        ] {
            assert_eq!(unanswered.acknowledge(id(matched)), reads.map(sent));
        }
    }
}
