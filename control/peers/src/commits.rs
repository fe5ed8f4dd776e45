//! Piggybacks the leader's commit index on its next append, to save a message for each commit.
//!
//! Every append carries the commit index. When there are no new entries, openraft sends an empty
//! append only to announce that index. Under load the next entries follow within a millisecond, so
//! an empty append is held back briefly, and dropped if another request arrives. The cost is that a
//! follower's watchers may see the last write of a burst slightly later.

use std::time::Duration;

use caravel_store::TypeConfig;
use futures::{Stream, StreamExt as _, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

/// How long an empty append is held back. Timers have a resolution of a millisecond, so the real
/// delay may be twice as long.
const HOLD_BACK: Duration = Duration::from_millis(1);

/// Returns `requests` without the empty appends that the next request supersedes.
pub(crate) fn coalesce_commits(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    stream::unfold(requests.fuse(), async |mut requests| {
        let mut request = requests.next().await?;
        while request.entries.is_empty() {
            match timeout(HOLD_BACK, requests.next()).await {
                Ok(Some(later)) => request = later,
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, requests))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_store::{LogId, Vote};
    use futures::channel::mpsc;
    use tokio::time::sleep;

    /// The commit index of an append, and its number of entries.
    #[derive(Debug, PartialEq)]
    struct Append {
        commit: u64,
        entries: usize,
    }

    fn with_entries(commit: u64, entries: usize) -> Append {
        Append { commit, entries }
    }

    fn commit_only(commit: u64) -> Append {
        Append { commit, entries: 0 }
    }

    fn to_request(Append { commit, entries }: Append) -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new(1, 1);
        let id = |index| LogId {
            leader_id: vote.leader_id,
            index,
        };
        let entry = |index| openraft::entry::RaftEntry::new_blank(id(index));
        AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (1..=entries as u64).map(entry).collect(),
            leader_commit: Some(id(commit)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_is_sent_with_the_next_entries_or_alone_if_none_follow() {
        let (sender, requests) = mpsc::unbounded();
        let mut sent = Box::pin(coalesce_commits(requests).map(|request| Append {
            commit: request.leader_commit.unwrap().index,
            entries: request.entries.len(),
        }));
        for append in [
            with_entries(1, 2),
            commit_only(2),
            commit_only(3),
            with_entries(4, 1),
            commit_only(5),
        ] {
            sender.unbounded_send(to_request(append)).unwrap();
        }
        assert_eq!(sent.next().await, Some(with_entries(1, 2)));
        // The commits 2 and 3 are superseded. Nothing follows commit 5, so it is sent alone.
        assert_eq!(sent.next().await, Some(with_entries(4, 1)));
        assert_eq!(sent.next().await, Some(commit_only(5)));
        sleep(HOLD_BACK * 2).await;
        // An append that is held back is still sent when the stream ends.
        sender.unbounded_send(to_request(commit_only(6))).unwrap();
        drop(sender);
        assert_eq!(sent.next().await, Some(commit_only(6)));
        assert_eq!(sent.next().await, None);
    }
}
