//! Tests that a replica recovers by itself from stalled disks and interrupted operations, and that
//! it refuses malformed requests which openraft does not check. `store.peer()` is the interface
//! through which other replicas send Raft requests to a store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use caravel_store::simulation::Disk;
use caravel_store::{AppendResponse, Expect, LogId, NoPeers, Store, StoreConfig, TypeConfig, Vote};
use futures::{StreamExt as _, stream};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::{Cluster, in_memory, put};

/// The configuration of an empty replica that waits to be added to a cluster.
fn joining() -> StoreConfig {
    StoreConfig {
        node_id: 2,
        bootstrap: false,
        ..in_memory(2)
    }
}

fn id(index: u64) -> LogId {
    LogId::new(Vote::new(1, 1).leader_id, index)
}

/// Builds a request from leader 1 in term 1, with blank entries at these indexes. `previous` is the
/// index of the entry before them.
fn append(previous: Option<u64>, entries: &[u64]) -> AppendEntriesRequest<TypeConfig> {
    let blank = |index: &u64| RaftEntry::new_blank(id(*index));
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: previous.map(id),
        entries: entries.iter().map(blank).collect(),
        leader_commit: None,
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_refuses_entries_with_a_gap() {
    let store = Store::open(joining()).await.unwrap();
    let peer = store.peer();
    for (previous, entries) in [(None, &[1, 2][..]), (None, &[0, 2])] {
        let answer = peer.append(append(previous, entries)).await.unwrap();
        assert_eq!(answer, AppendResponse::PartialSuccess(None));
    }
    let requests = [append(None, &[0, 1]), append(Some(1), &[5, 6])];
    let answers: Vec<_> = peer.appends(stream::iter(requests)).collect().await;
    // Only the first request is accepted, so the log ends at index 1.
    let accepted_up_to_1 = Ok(Some(id(1)));
    assert_eq!(answers, [Ok(accepted_up_to_1)]);
    assert_eq!(store.log_position().last, Some(id(1)));
}

#[tokio::test(start_paused = true)]
async fn a_replica_continues_after_its_disk_stalled_for_an_hour() {
    const STALL: Duration = Duration::from_secs(3600);
    let stall_next_operation = Arc::new(AtomicBool::new(false));
    let stalls = stall_next_operation.clone();
    let latency = Arc::new(move || match stalls.swap(false, Ordering::Relaxed) {
        true => STALL,
        false => Duration::from_millis(1),
    });
    let store = Store::open_simulated(joining(), Arc::new(NoPeers), &Disk::new(), latency)
        .await
        .unwrap();
    sleep(Duration::from_secs(10)).await;
    stall_next_operation.store(true, Ordering::Relaxed);
    let (peer, begun) = (store.peer(), Instant::now());
    let answer = timeout(STALL * 2, peer.append(append(None, &[0]))).await;
    assert_eq!(answer, Ok(Ok(AppendResponse::Success)));
    assert!(begun.elapsed() >= STALL, "the disk did not stall");
}

/// The leader tries to hand over to a successor that has lost its log and cannot be elected, while
/// the third voter is down. Afterwards, the leader must accept writes again.
#[tokio::test(start_paused = true)]
async fn a_leadership_transfer_that_no_voter_can_accept_expires() {
    let mut cluster = Cluster::new(in_memory).await;
    let links = cluster.links.clone();
    let leader = cluster.leader(None).await;
    // The IDs are 1 to 3, so these are the two followers.
    let (successor, down) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let written = cluster.commit(leader, put("a", Expect::Any)).await;
    cluster.all_reach(written).await;
    sleep(Duration::from_secs(1)).await;
    for id in [successor, down] {
        links.leave(id);
        cluster.stores.remove(&id).unwrap().shutdown().await;
    }
    let deadline = Instant::now() + Duration::from_millis(100);
    let members = cluster.stores[&leader].members();
    assert!(members.transfer(Some(successor), deadline).await.is_err());

    // The successor restarts with an empty log.
    let config = StoreConfig {
        node_id: successor,
        ..joining()
    };
    let store = Store::open_with(config, links.transport(successor))
        .await
        .unwrap();
    links.join(successor, store.peer());
    cluster.stores.insert(successor, store);
    let written = cluster.commit(leader, put("b", Expect::Any)).await;
    cluster.all_reach(written).await;
}

#[tokio::test(start_paused = true)]
async fn a_membership_change_whose_caller_gave_up_is_completed() {
    let cluster = Cluster::new(in_memory).await;
    let leader = cluster.leader(None).await;
    sleep(Duration::from_secs(1)).await;
    let store = &cluster.stores[&leader];
    cluster.links.isolate(leader);
    let members = store.members();
    // Start to remove a follower, and cancel the call while the leader is isolated.
    let removal = members.remove(leader % 3 + 1);
    assert!(timeout(Duration::from_millis(10), removal).await.is_err());
    cluster.links.heal();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(store.status().voters.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_disk_hangs_loses_contact_with_the_leader_until_the_disk_recovers() {
    let hang_next_operation = Arc::new(AtomicBool::new(false));
    let hangs = hang_next_operation.clone();
    let latency = Arc::new(move || {
        Duration::from_millis(if hangs.swap(false, Ordering::Relaxed) {
            20_000
        } else {
            1
        })
    });
    let store = Store::open_simulated(joining(), Arc::new(NoPeers), &Disk::new(), latency)
        .await
        .unwrap();
    let peer = store.peer();
    peer.append(append(None, &[0])).await.unwrap();
    hang_next_operation.store(true, Ordering::Relaxed);
    let second = Duration::from_secs(1);
    assert!(
        timeout(second, peer.append(append(Some(0), &[1])))
            .await
            .is_err()
    );
    // The disk hangs for 20 s. After 12 s the follower reports that it has no contact with its
    // leader, although heartbeats arrive. After 24 s it reports contact again.
    for has_contact in [false, true] {
        for _ in 0..12 {
            let _ = tokio::join!(
                timeout(second, peer.append(append(Some(0), &[]))),
                sleep(second)
            );
        }
        assert_eq!(*store.contact().borrow(), has_contact);
    }
}

#[tokio::test(start_paused = true)]
async fn a_former_leaders_entries_are_not_mistaken_for_a_hung_disk() {
    let store = Store::open(joining()).await.unwrap();
    let peer = store.peer();
    peer.append(append(None, &[0, 1])).await.unwrap();
    let second = Duration::from_secs(1);
    for _ in 0..10 {
        // A follower stops responding if its entries stay unflushed. The old leader's entry 1 must
        // not seem unflushed when heartbeats come from a new leader, server 3 in term 2.
        let heartbeat = AppendEntriesRequest {
            vote: Vote::new_committed(2, 3),
            ..append(Some(0), &[])
        };
        let response = timeout(second, peer.append(heartbeat)).await;
        assert_eq!(response, Ok(Ok(AppendResponse::Success)));
        sleep(second).await;
    }
}
