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

    fn append(commit: u64, entries: usize) -> AppendEntriesRequest<TypeConfig> {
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
        let mut sent = Box::pin(coalesce_commits(requests).map(|request| {
            let commit = request.leader_commit.map(|id| id.index);
            (commit, request.entries.len())
        }));
        for request in [
            append(1, 2),
            append(2, 0),
            append(3, 0),
            append(4, 1),
            append(5, 0),
        ] {
            sender.unbounded_send(request).unwrap();
        }
        assert_eq!(sent.next().await, Some((Some(1), 2)));
        assert_eq!(sent.next().await, Some((Some(4), 1)));
        assert_eq!(sent.next().await, Some((Some(5), 0)));
        sleep(HOLD_BACK * 2).await;
        sender.unbounded_send(append(6, 0)).unwrap();
        drop(sender);
        assert_eq!(sent.next().await, Some((Some(6), 0)));
        assert_eq!(sent.next().await, None);
    }
}
