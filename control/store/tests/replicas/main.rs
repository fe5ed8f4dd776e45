//! Tests three replicas in one process: forwarding, linearizable reads, failover, and catching up
//! by log and by snapshot.
//!
//! An *epoch* is one leader's term. `leadership()` has the epoch while a replica is the leader. A
//! write with `commit_under` names an epoch, and fails as `Deposed` unless that epoch is current.
#![allow(clippy::disallowed_methods)]

mod any_keys;
mod late_answers;
mod recovery;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::{
    BackendKind, Batch, Change, CommitError, Expect, Gone, Limits, Links, MemberError, Proposal,
    Refusal, Store, StoreConfig, Timing, Transport, Txn, WatchItem,
};
use tokio::time::{Instant, sleep, timeout};

struct Cluster {
    /// The simulated network between the replicas.
    links: Links,
    stores: BTreeMap<u64, Store>,
}

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/configmaps/default/{name}"))
}

fn put(name: &str, expect: Expect) -> Txn {
    let object = Encoded::new(format!(r#"{{"metadata":{{"name":"{name}"}}}}"#)).unwrap();
    Txn::new().with(Change::Put {
        key: key(name),
        expect,
        object,
    })
}

/// The ID that follows `id` in the cycle 1, 2, 3, 1.
fn next_id(id: u64) -> u64 {
    id % 3 + 1
}

/// The key and the revision of each object in the replica.
fn revisions_in(store: &Store) -> Vec<(Key, Revision)> {
    store
        .snapshot()
        .list(&KeyRange::all())
        .map(|entry| (entry.key.clone(), entry.revision))
        .collect()
}

impl Cluster {
    async fn new(config: impl Fn(u64) -> StoreConfig) -> Self {
        Cluster::with_transports(config, |_, transport| transport).await
    }

    /// As `new`, but `wrap` can replace each replica's transport.
    async fn with_transports(
        config: impl Fn(u64) -> StoreConfig,
        wrap: impl Fn(u64, Arc<dyn Transport>) -> Arc<dyn Transport>,
    ) -> Self {
        let links = Links::default();
        let mut stores = BTreeMap::new();
        for id in 1..=3 {
            let store = Store::open_with(
                StoreConfig {
                    node_id: id,
                    bootstrap: false,
                    ..config(id)
                },
                wrap(id, links.transport(id)),
            )
            .await
            .unwrap();
            links.join(id, store.peer());
            stores.insert(id, store);
        }
        let members = stores
            .keys()
            .map(|id| (*id, format!("server-{id}")))
            .collect();
        // No replica has bootstrapped itself, so create the Raft cluster with all three as members.
        stores[&1].form(members).await.unwrap();
        Cluster { links, stores }
    }

    /// Waits for a leader other than `except`, and returns its ID.
    async fn leader(&self, except: Option<u64>) -> u64 {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let leading = self
                .stores
                .iter()
                .find(|(id, store)| Some(**id) != except && store.leadership().borrow().is_some());
            if let Some((id, _)) = leading {
                return *id;
            }
            assert!(Instant::now() < deadline, "no leader was elected");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns one of the followers.
    fn follower(&self, leader: u64) -> &Store {
        &self.stores[&next_id(leader)]
    }

    /// Commits `txn`, and retries after errors as a client would.
    async fn commit(&self, on: u64, txn: Txn) -> Revision {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            match self.stores[&on].commit(txn.clone()).await {
                Ok(committed) => return committed.revision,
                Err(CommitError::NoQuorum | CommitError::Unknown) if Instant::now() < deadline => {
                    sleep(Duration::from_millis(20)).await
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn all_reach(&self, revision: Revision) {
        for store in self.stores.values() {
            store
                .at_least(revision, Instant::now() + Duration::from_secs(30))
                .await
                .unwrap();
        }
    }
}

fn quick() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(250),
        election_max: Duration::from_millis(500),
        commit: Duration::from_secs(2),
        contact: Duration::from_secs(2),
        ..Timing::default()
    }
}

/// Waits until the replica has contact (`expected` is true) or has lost it. A replica has contact
/// if it is a leader with a quorum, or hears from such a leader.
async fn wait_for_contact(store: &Store, expected: bool) {
    let mut contact = store.contact();
    let reached = contact.wait_for(|contact| *contact == expected);
    timeout(Duration::from_secs(20), reached)
        .await
        .expect("the replica notices")
        .unwrap();
}

fn in_memory(_: u64) -> StoreConfig {
    StoreConfig {
        timing: quick(),
        ..StoreConfig::memory()
    }
}

#[tokio::test(start_paused = true)]
async fn any_replica_serves_writes_and_linearizable_reads() {
    let cluster = Cluster::new(in_memory).await;
    let leader = cluster.leader(None).await;
    let follower = cluster.follower(leader);
    let mut watch = follower
        .watch(KeyRange::all(), follower.snapshot().revision())
        .await
        .unwrap();
    let committed = follower.commit(put("a", Expect::Absent)).await.unwrap();
    assert_eq!(
        follower.commit(put("a", Expect::Absent)).await,
        Err(CommitError::Conflict(key("a"), committed.revision))
    );
    let written = cluster.stores[&leader]
        .commit(put("b", Expect::Absent))
        .await
        .unwrap();
    assert!(follower.fresh_snapshot().await.unwrap().revision() >= written.revision);
    for name in ["a", "b"] {
        let item = timeout(Duration::from_secs(10), watch.next())
            .await
            .unwrap()
            .unwrap();
        assert!(matches!(item, WatchItem::Event(event) if event.entry.meta.name == name));
    }
    cluster.all_reach(written.revision).await;
    // Only the leader can write under its epoch.
    let epoch = cluster.stores[&leader].leadership().borrow().unwrap();
    assert_eq!(
        follower.commit_under(epoch, put("c", Expect::Absent)).await,
        Err(CommitError::Deposed)
    );
    cluster.stores[&leader]
        .commit_under(epoch, put("c", Expect::Absent))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_for_a_slow_voter_before_refusing_a_membership_change() {
    // The new leader is asked either to remove the old leader, or to transfer the leadership to the
    // slow voter. Both changes need the slow voter, which responds after 100 ms or never.
    let cases = [(true, true), (true, false), (false, true), (false, false)];
    for (removes_old, slow_answers) in cases {
        let cluster = Cluster::new(in_memory).await;
        let old = cluster.leader(None).await;
        let new = next_id(old);
        let slow = next_id(new);
        let written = cluster.commit(old, put("a", Expect::Any)).await;
        cluster.all_reach(written).await;
        // Elect `new` while `slow` is cut off, so that the new leader has no response from `slow`.
        cluster.links.isolate(slow);
        let deadline = Instant::now() + Duration::from_secs(20);
        let members = |id: u64| cluster.stores[&id].members();
        members(old).transfer(Some(new), deadline).await.unwrap();
        assert_eq!(cluster.leader(Some(old)).await, new);

        let change = async {
            if removes_old {
                members(new).remove(old).await
            } else {
                members(new).transfer(Some(slow), deadline).await.map(drop)
            }
        };
        let heal = async {
            sleep(Duration::from_millis(100)).await;
            if slow_answers {
                cluster.links.heal();
            }
        };
        let (result, ()) = tokio::join!(change, heal);
        match result {
            // A leader that refused at once, without waiting, would fail here.
            Ok(()) if slow_answers => {}
            // Without `slow`, the removal would leave no majority, and the transfer has no target.
            Err(MemberError::Majority { .. } | MemberError::Silent(_)) if !slow_answers => {}
            other => panic!("removes: {removes_old}, answers: {slow_answers}: {other:?}"),
        }
    }
}

/// A leader that has exited is replaced before the election timeout, which is at least two minutes
/// in this test. `leader_ended` tells a follower that the leader's process has exited.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_process_ended_is_replaced_without_waiting_for_its_silence() {
    let cluster = Cluster::new(|_| StoreConfig {
        timing: Timing {
            election_min: Duration::from_secs(120),
            election_max: Duration::from_secs(180),
            ..quick()
        },
        ..StoreConfig::memory()
    })
    .await;
    let old = cluster.leader(None).await;
    let followers: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let (lagging, successor) = (followers[0], followers[1]);
    let written = cluster.commit(old, put("a", Expect::Any)).await;
    cluster.all_reach(written).await;

    // A false alarm must not cause an election. Each follower in turn is wrongly told that the
    // leader has exited. The other follower still hears from the leader, and refuses the pre-vote.
    let epoch = *cluster.stores[&old].leadership().borrow();
    for id in [successor, lagging] {
        cluster.stores[&id].peer().leader_ended(old).await;
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(*cluster.stores[&old].leadership().borrow(), epoch);
    cluster.commit(lagging, put("a", Expect::Any)).await;

    // `lagging` misses a write while it is partitioned, so `successor` must be elected.
    cluster.links.isolate(lagging);
    let last = cluster.commit(old, put("b", Expect::Absent)).await;
    cluster.links.heal();
    // Now the leader is really gone, and both followers are told so.
    cluster.links.isolate(old);
    let peers = followers.iter().map(|id| cluster.stores[id].peer());
    futures::future::join_all(peers.map(|peer| async move { peer.leader_ended(old).await })).await;
    assert_eq!(cluster.leader(Some(old)).await, successor);
    let next = cluster.commit(lagging, put("c", Expect::Absent)).await;
    assert!(next > last);
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_leader_is_replaced_and_loses_nothing_acknowledged() {
    let cluster = Cluster::new(in_memory).await;
    let mut acknowledged = Vec::new();
    for round in 0..4 {
        let old = cluster.leader(None).await;
        let old_epoch = cluster.stores[&old].leadership().borrow().unwrap();
        // Write through all three replicas in turn, and then cut off the leader.
        for n in 0..10 {
            let name = format!("r{round}n{n}");
            let replica = 1 + n % 3;
            let revision = cluster.commit(replica, put(&name, Expect::Any)).await;
            acknowledged.push((name, revision));
        }
        cluster.links.isolate(old);
        let new = cluster.leader(Some(old)).await;
        let new_epoch = cluster.stores[&new].leadership().borrow().unwrap();
        assert!(new_epoch > old_epoch);
        // The old leader acknowledges no more writes.
        let lost = cluster.stores[&old]
            .commit_under(old_epoch, put("ghost", Expect::Any))
            .await;
        assert!(
            matches!(
                lost,
                Err(CommitError::Unknown | CommitError::NoQuorum | CommitError::Deposed)
            ),
            "{lost:?}"
        );
        assert!(cluster.stores[&old].fresh_snapshot().await.is_err());
        let name = format!("r{round}-after");
        let revision = cluster.commit(new, put(&name, Expect::Any)).await;
        acknowledged.push((name, revision));
        // The partitioned replica loses contact, and the others keep it.
        wait_for_contact(&cluster.stores[&old], false).await;
        assert!(*cluster.stores[&new].contact().borrow());
        cluster.links.heal();
        cluster.all_reach(revision).await;
        wait_for_contact(&cluster.stores[&old], true).await;
    }
    let last = cluster.commit(1, put("last", Expect::Any)).await;
    cluster.all_reach(last).await;
    // Every replica has each acknowledged write, and none has the old leaders' refused write.
    for (id, store) in &cluster.stores {
        let snapshot = store.snapshot();
        for (name, revision) in &acknowledged {
            assert_eq!(
                snapshot.entry(&key(name)).map(|entry| entry.revision),
                Some(*revision),
                "{name} on {id}"
            );
        }
        assert!(snapshot.entry(&key("ghost")).is_none());
    }
}

/// The same server becomes the leader again. A write of its former epoch is still refused, both by
/// `commit_under` and when the write is proposed directly to Raft.
#[tokio::test(start_paused = true)]
async fn a_write_of_a_former_epoch_is_never_applied() {
    let cluster = Cluster::new(in_memory).await;
    let first = cluster.leader(None).await;
    let leader_epoch = |id: u64| *cluster.stores[&id].leadership().borrow();
    let former = leader_epoch(first).unwrap();
    let deadline = || Instant::now() + Duration::from_secs(30);
    // Transfer the leadership to another replica, and back.
    let second = next_id(first);
    for (current, next) in [(first, second), (second, first)] {
        let membership = cluster.stores[&current].members();
        membership.transfer(Some(next), deadline()).await.unwrap();
        let mut epochs = cluster.stores[&next].leadership();
        let elected = timeout(Duration::from_secs(30), epochs.wait_for(Option::is_some));
        assert!(elected.await.is_ok(), "{next} becomes the leader");
    }
    assert!(leader_epoch(first).unwrap() > former);
    let store = &cluster.stores[&first];
    let stale_write = put("ghost", Expect::Any);
    let refused = store.commit_under(former, stale_write.clone()).await;
    assert_eq!(refused, Err(CommitError::Deposed));
    let proposal = Proposal {
        epoch: Some(former),
        txn: stale_write,
    };
    let outcomes = store.peer().propose(Batch(Arc::new(vec![proposal]))).await;
    assert_eq!(outcomes.unwrap().0, [Err(Refusal::Deposed)]);
    let last = cluster.commit(first, put("last", Expect::Any)).await;
    cluster.all_reach(last).await;
    for store in cluster.stores.values() {
        assert!(store.snapshot().entry(&key("ghost")).is_none());
    }
}

#[tokio::test]
async fn a_replica_that_is_far_behind_catches_up_by_a_snapshot() {
    const OBJECTS: usize = 60;
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits {
        log_bytes: 3_000,
        trim_every: Duration::from_millis(20),
        tail_bytes: 2_000,
        ..Limits::default()
    };
    let config = |id: u64| {
        let own = dir.path().join(id.to_string());
        StoreConfig {
            timing: quick(),
            limits,
            backend: BackendKind::Sled,
            ..StoreConfig::single(own.join("data"), own.join("keys"))
        }
    };
    let mut cluster = Cluster::new(config).await;
    let leader = cluster.leader(None).await;
    let away = next_id(leader);
    let before = cluster.commit(leader, put("before", Expect::Any)).await;
    cluster.all_reach(before).await;
    let mut watch = cluster.stores[&away]
        .watch(KeyRange::all(), before)
        .await
        .unwrap();
    // The replica `away` misses more writes than the leader's small log can hold.
    cluster.links.isolate(away);
    let nth_write = |n: usize| put(&format!("n{}", n % OBJECTS), Expect::Any);
    for n in 0..700 {
        cluster.commit(leader, nth_write(n)).await;
    }
    // The leader must purge the missed entries from its log before the partition heals. It delays
    // the purge while replication is in flight, so keep writing until its log has shrunk.
    let leader_log_bytes = |cluster: &Cluster| cluster.stores[&leader].status().log_bytes;
    // The log counts as purged at a third of its present size. A log that was just purged may never
    // shrink that far, so the present size counts as at least 100,000 bytes.
    let shrunk_bytes = leader_log_bytes(&cluster).max(100_000) / 3;
    for n in 0.. {
        if leader_log_bytes(&cluster) < shrunk_bytes {
            break;
        }
        assert!(n < 10_000, "the leader's log was never purged");
        cluster.commit(leader, nth_write(n)).await;
    }
    cluster.links.heal();
    let last = cluster.commit(leader, put("after", Expect::Any)).await;
    cluster.all_reach(last).await;
    // `away` has caught up, which only a snapshot made possible. It must have the leader's objects.
    let expected = revisions_in(&cluster.stores[&leader]);
    assert_eq!(revisions_in(&cluster.stores[&away]), expected);
    // The snapshot skipped events, so the watch ends with `Gone`.
    assert!(matches!(
        timeout(Duration::from_secs(10), watch.next()).await,
        Ok(Err(Gone))
    ));
    // The snapshot survives a restart.
    let store = cluster.stores.remove(&away).unwrap();
    cluster.links.leave(away);
    store.shutdown().await;
    drop(store);
    let store = Store::open_with(
        StoreConfig {
            node_id: away,
            bootstrap: false,
            ..config(away)
        },
        cluster.links.transport(away),
    )
    .await
    .unwrap();
    assert!(store.snapshot().count(&KeyRange::all()) >= OBJECTS);
    cluster.links.join(away, store.peer());
    store
        .at_least(last, Instant::now() + Duration::from_secs(30))
        .await
        .unwrap();
    assert_eq!(revisions_in(&store), expected);
    store.shutdown().await;
    for store in cluster.stores.values() {
        store.shutdown().await;
    }
}
