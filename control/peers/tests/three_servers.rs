//! Tests three servers over real sockets and mutual TLS: they form a cluster, replicate, survive
//! the loss of their leader, and refuse unauthorized callers.
//!
//! `speak_as` sets the identity and the certificate that a transport presents to other servers.
#![allow(clippy::disallowed_methods)]

use caravel_api::{Encoded, Key};
use caravel_auth::Authority;
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_host::DedicatedThread;
use caravel_peers::discovery::Discovery;
use caravel_peers::membership::Membership;
use caravel_peers::{GrpcTransport, Member, PeerServer, PeerTls, roster, serve};
use caravel_rpc::peer::v1::AdmitRequest;
use caravel_store::keys::retired;
use caravel_store::{Level, Store, StoreConfig, Target, Transport as _, Txn};
use openraft::alias::SnapshotOf;
use openraft::network::RPCOption;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Server {
    store: Store,
    transport: Arc<GrpcTransport>,
    address: String,
    peer_port: PeerServer,
    tls: PeerTls,
    raft: DedicatedThread,
    _dir: tempfile::TempDir,
}

impl Server {
    /// Server 1 bootstraps the cluster. The others wait to be admitted.
    async fn start(authority: &Authority, id: u64, cluster: Option<u128>) -> Server {
        Server::supporting(authority, id, cluster, Level::HIGHEST).await
    }

    /// Starts a server that can read the Raft log's formats (*levels*) only up to `supports`, to
    /// imitate an older release.
    async fn supporting(
        authority: &Authority,
        id: u64,
        cluster: Option<u128>,
        supports: Level,
    ) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let raft = DedicatedThread::start("raft").unwrap();
        let transport = GrpcTransport::on(&raft);
        let config = StoreConfig {
            supports,
            node_id: id,
            cluster,
            bootstrap: id == 1,
            address: address.clone(),
            ..StoreConfig::single(dir.path().join("data"), dir.path().join("keys"))
        };
        let store = raft
            .run(Store::open_with(config, transport.clone()))
            .await
            .unwrap();
        let issued = authority.issue_peer(id).unwrap();
        let tls = PeerTls {
            ca: authority.ca_pem(),
            certificate: issued.cert_pem,
            key: issued.key_pem,
        };
        transport.speak_as(store.identity(), tls.clone());
        let peer_port = serve(listener, &tls, &store, transport.clone()).unwrap();
        Server {
            store,
            transport,
            address,
            peer_port,
            tls,
            raft,
            _dir: dir,
        }
    }

    fn target(&self) -> Target {
        Target {
            id: self.store.identity().node,
            address: self.address.clone(),
        }
    }

    fn admit_request(&self) -> AdmitRequest {
        let identity = self.store.identity();
        AdmitRequest {
            id: identity.node,
            incarnation: identity.incarnation,
            name: format!("server-{}", identity.node),
            peer_address: self.address.clone(),
            api_url: String::new(),
            supports: self.store.supports().0,
        }
    }

    async fn write(&self, name: &str) -> u64 {
        let object = Encoded::new(format!(r#"{{"metadata":{{"name":"{name}"}}}}"#)).unwrap();
        let key = Key::from(format!("/registry/core/configmaps/a/{name}"));
        self.store
            .commit(Txn::create(key, object))
            .await
            .unwrap()
            .revision
            .0
    }

    async fn has_object(&self, name: &str) -> bool {
        let key = Key::from(format!("/registry/core/configmaps/a/{name}"));
        let snapshot = self.store.fresh_snapshot().await.unwrap();
        snapshot.entry(&key).is_some()
    }
}

/// Three voters of one cluster.
async fn three_voters(authority: &Authority) -> Vec<Server> {
    let first = Server::start(authority, 1, None).await;
    let me = first.store.identity();
    // Add the first server to the stored list of servers. `incarnation` identifies its disk.
    let own = Member {
        id: 1,
        incarnation: me.incarnation,
        peer_address: first.address.clone(),
        ..Member::default()
    };
    roster::write(&first.store, &own).await.unwrap();
    let mut servers = vec![first];
    for expected in [2, 3] {
        // `invite` reserves an ID for the joining server.
        let id = roster::invite(&servers[0].store, "x").await.unwrap();
        assert_eq!(id, expected);
        let server = Server::start(authority, id, Some(me.cluster)).await;
        // Any member accepts a request to join. Server 3 sends its request to server 2, which must
        // forward it to the leader.
        let receiver = servers.last().unwrap().target();
        let response = server
            .transport
            .admit(&receiver, server.admit_request())
            .await
            .unwrap();
        assert!(response.voter);
        servers.push(server);
    }
    servers
}

async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < end, "{what}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_accepts_writes_and_writes_continue_after_the_leader_stops() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let mut servers = three_voters(&authority).await;
    servers[2].write("by-a-follower").await;
    for server in &servers {
        assert!(server.has_object("by-a-follower").await);
    }
    // Write more entries than fit into the first few messages, so that appends are really streamed.
    for n in 0..200 {
        servers[n % 3].write(&format!("many-{n}")).await;
    }
    let leader = servers[0].store.status().leader.unwrap();
    let at = servers
        .iter()
        .position(|server| server.store.identity().node == leader)
        .unwrap();
    let gone = servers.remove(at);
    gone.store.shutdown().await;
    gone.peer_port.stop().await;
    // Retry until a new leader is elected. A failed attempt may still have been committed, so the
    // object's existence counts as success too.
    let wrote = timeout(TIMEOUT, async {
        loop {
            let object = Encoded::new(r#"{"metadata":{"name":"after"}}"#).unwrap();
            let txn = Txn::create(Key::from("/registry/core/configmaps/a/after"), object);
            if servers[0].store.commit(txn).await.is_ok() || servers[0].has_object("after").await {
                break;
            }
        }
    });
    wrote.await.unwrap();
    for server in &servers {
        assert!(server.has_object("after").await);
        assert!(server.has_object("many-199").await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_and_a_removed_server_is_told() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    // `servers[n]` has the ID n + 1. The changes are requested on server 2, a follower.
    let membership = Membership::new(servers[1].store.clone(), servers[1].transport.clone());
    assert_eq!(membership.lead(Some(3)).await.unwrap(), 3);
    eventually("server 3 leads", async || {
        servers[1].store.status().leader == Some(3)
    })
    .await;
    // Remove the leader itself. Another server takes over the leadership first.
    membership.remove(3).await.unwrap();
    eventually("two voters are left", async || {
        servers[0].store.status().voters == [1, 2]
    })
    .await;
    servers[0].write("without-3").await;
    let mut removed = servers[2].transport.removed();
    timeout(TIMEOUT, removed.wait_for(|removed| *removed))
        .await
        .expect("server 3 learns that it was removed")
        .unwrap();
    let to = servers[0].target();
    // The removed server cannot join again under its old ID.
    let again = servers[2]
        .transport
        .admit(&to, servers[2].admit_request())
        .await;
    assert!(again.unwrap_err().message().contains("was removed"));
    // Incarnation 0 identifies a joining server that has no disk yet. A removed server is refused
    // even then.
    let mut diskless = servers[2].store.identity();
    diskless.incarnation = 0;
    let transport = &servers[2].transport;
    transport.speak_as(diskless, servers[2].tls.clone());
    let keys = transport.keys(&to).await;
    assert!(keys.unwrap_err().message().contains("was removed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_replicates_to_a_server_whose_address_has_changed() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let mut servers = three_voters(&authority).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Move server 3 to a new port. It reports its new address by asking to be admitted again.
    let moved = &mut servers[2];
    moved.address = listener.local_addr().unwrap().to_string();
    let peer_port = serve(listener, &moved.tls, &moved.store, moved.transport.clone()).unwrap();
    std::mem::replace(&mut moved.peer_port, peer_port)
        .stop()
        .await;
    let (leader, moved) = (&servers[0], &servers[2]);
    let admitted = moved
        .transport
        .admit(&leader.target(), moved.admit_request())
        .await;
    assert!(admitted.unwrap().voter);
    let revision = leader.write("after-the-move").await;
    eventually("the moved server replicates", async || {
        moved.store.snapshot().revision().0 >= revision
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_have_all_moved_find_each_other() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let mut servers = three_voters(&authority).await;
    // No other test uses this address, so its ports are free.
    for moved in &mut servers {
        moved.address = moved.address.replace("127.0.0.1", "127.0.77.2");
        let listener = TcpListener::bind(&moved.address).await.unwrap();
        let peer_port = serve(listener, &moved.tls, &moved.store, moved.transport.clone()).unwrap();
        std::mem::replace(&mut moved.peer_port, peer_port)
            .stop()
            .await;
    }
    // Only the second and third servers run discovery. The first server, which has no `join`
    // setting with hosts to probe, learns their new addresses when they probe it.
    let [second, third] = [&servers[1], &servers[2]].map(|server| Discovery {
        store: &server.store,
        transport: &server.transport,
        own_address: &server.address,
        hosts: vec!["127.0.77.2".into()],
    });
    let all_serve = async {
        for server in &servers {
            eventually("it has a quorum", async || {
                server.store.fresh_snapshot().await.is_ok()
            })
            .await;
        }
    };
    tokio::select! {
        () = all_serve => {}
        _ = futures::future::join(second.run(), third.run()) => {}
    }
}

/// A retired key is an encryption key that a rotation has replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_collects_the_retired_keys_of_all_others() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    let Server {
        store, transport, ..
    } = &servers[2];
    let mut expected = retired::all(store.keys_dir()).unwrap();
    // The first two servers each have a different key with the ID 7.
    for (server, key) in servers.iter().zip([(7, [1; 32]), (7, [2; 32])]) {
        retired::add(server.store.keys_dir(), &[key].into()).unwrap();
        expected.insert(key);
    }
    let has_all = async || retired::all(store.keys_dir()).unwrap() == expected;
    tokio::select! {
        () = eventually("it has both keys", has_all) => {}
        () = caravel_peers::retired_keys::follow(store, transport) => panic!("it returned"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_certificates_and_wiped_disks_are_refused() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    let cluster = servers[0].store.identity().cluster;
    let to = servers[0].target();
    // A certificate of another cluster's CA.
    let stranger = Server::start(&Authority::create("other").unwrap(), 2, Some(cluster)).await;
    assert!(stranger.transport.keys(&to).await.is_err());
    // A certificate of this cluster that is not a server's.
    let user = authority.issue_admin().unwrap();
    let outsider = GrpcTransport::new();
    let tls = PeerTls {
        ca: authority.ca_pem(),
        certificate: user.cert_pem,
        key: user.key_pem,
    };
    outsider.speak_as(servers[1].store.identity(), tls);
    let refused = outsider.keys(&to).await.unwrap_err();
    assert!(refused.message().contains("not a server's"), "{refused}");
    // Server 2's certificate with a new data directory, as after its disk was wiped.
    let wiped = Server::start(&authority, 2, Some(cluster)).await;
    let refused = wiped.transport.keys(&to).await.unwrap_err();
    assert!(refused.message().contains("a different disk"), "{refused}");
    // Server 2's certificate in a call that claims to come from server 3.
    let mut false_identity = servers[1].store.identity();
    false_identity.node = 3;
    let issued = authority.issue_peer(2).unwrap();
    let tls = PeerTls {
        ca: authority.ca_pem(),
        certificate: issued.cert_pem,
        key: issued.key_pem,
    };
    let liar = GrpcTransport::new();
    liar.speak_as(false_identity, tls);
    let refused = liar.keys(&to).await.unwrap_err();
    assert!(refused.message().contains("server 2's"), "{refused}");
    // An authenticated server gets the keys.
    let (keys, current) = servers[1].transport.keys(&to).await.unwrap();
    assert_eq!((keys.len(), current), (1, 1));
    // That server can also send a new key (`hold_key`) and repeat the call, but cannot replace an
    // existing key.
    servers[1]
        .transport
        .hold_key(&to, 2, [7; 32])
        .await
        .unwrap();
    servers[1]
        .transport
        .hold_key(&to, 2, [7; 32])
        .await
        .unwrap();
    let refused = servers[1].transport.hold_key(&to, 2, [8; 32]).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::FailedPrecondition);
    assert!(stranger.transport.hold_key(&to, 3, [7; 32]).await.is_err());
    // The receiver still encrypts with key 1, and now holds the keys 1 and 2.
    let seen = servers[1].transport.observe(&to).await.unwrap();
    assert_eq!((seen.key, seen.holds.as_slice()), (1, &[1, 2][..]));
    // Only a leader reports replicas.
    assert_eq!(seen.leads, !seen.replicas.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_rises_to_what_all_servers_support_and_an_older_server_is_not_admitted() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    let cluster = servers[0].store.identity().cluster;
    let leader = servers
        .iter()
        .find(|server| server.store.status().leads)
        .unwrap();
    // Collect the level that each server supports. The cluster itself is still at the first level.
    let mut reports = BTreeMap::from([(leader.store.identity().node, leader.store.supports())]);
    for server in &servers {
        if let Ok(seen) = leader.transport.observe(&server.target()).await {
            let supported = Level::from_reported(seen.supports);
            let in_use = Level::from_reported(seen.level);
            assert_eq!((supported, in_use), (Level::HIGHEST, Level::FIRST));
            reports.insert(server.store.identity().node, supported);
        }
    }
    // With these reports, the leader raises the cluster's level. `epoch` identifies its term.
    let epoch = leader.store.leadership().borrow().unwrap();
    let raised = leader.store.raise(epoch, &reports).await;
    assert_eq!(raised, Ok(Level::HIGHEST));
    for server in &servers {
        eventually("every server is at the level", async || {
            server.store.level() == Level::HIGHEST
        })
        .await;
    }
    // A server that supports only the first level could not read the log, so it is refused.
    let id = roster::invite(&servers[0].store, "old").await.unwrap();
    let old = Server::supporting(&authority, id, Some(cluster), Level::FIRST).await;
    for supports in [1, 0] {
        // A release that predates levels reports 0, which counts as level 1.
        let request = AdmitRequest {
            supports,
            ..old.admit_request()
        };
        let refused = old.transport.admit(&servers[1].target(), request).await;
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        let expected = format!(
            "server {id} supports log entries up to level 1, and the cluster is at level 2: start a newer release on it"
        );
        assert_eq!(refused.message(), expected);
    }
    assert_eq!(servers[0].store.members().list().len(), 3);
    // This server now lies about its level. It must stop at the first entry that it cannot read.
    let request = AdmitRequest {
        supports: Level::HIGHEST.0,
        ..old.admit_request()
    };
    let receiver = servers[1].target();
    let (why, _) = tokio::join!(
        timeout(TIMEOUT, old.store.failure()),
        timeout(TIMEOUT, old.transport.admit(&receiver, request))
    );
    let why = why.unwrap();
    assert!(why.contains("supports levels up to 1"), "{why}");
}

/// Starts a proxy to `to` that breaks its connection once, after `break_after` bytes. Returns its
/// address and a count of the bytes sent.
async fn breaks_once(to: String, break_after: usize) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = sent.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (to, sent) = (to.clone(), counted.clone());
            tokio::spawn(async move {
                let (mut from_client, mut to_client) = client.into_split();
                let server = TcpStream::connect(to).await.unwrap();
                let (mut from_server, mut to_server) = server.into_split();
                let forward_requests = async {
                    let mut piece = vec![0; 16 << 10];
                    while let Ok(size @ 1..) = from_client.read(&mut piece).await {
                        to_server.write_all(&piece[..size]).await.unwrap();
                        let before = sent.fetch_add(size, Ordering::Relaxed);
                        if before < break_after && before + size >= break_after {
                            return;
                        }
                    }
                };
                tokio::select! {
                    () = forward_requests => {}
                    _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
                }
            });
        }
    });
    (address, sent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_transfer_resumes_where_its_connection_broke() {
    const OBJECTS: usize = 24;
    const SIZE: usize = 1 << 20;
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    for n in 0..OBJECTS {
        let json = format!(
            r#"{{"metadata":{{"name":"large-{n}"}},"data":"{}"}}"#,
            "x".repeat(SIZE)
        );
        let key = Key::from(format!("/registry/core/configmaps/a/large-{n}"));
        let txn = Txn::create(key, Encoded::new(json).unwrap());
        servers[0].store.commit(txn).await.unwrap();
    }
    let (from, to) = (&servers[0], &servers[2]);
    // Get a snapshot of about 24 MiB by downloading it from server 2. Then send it to server 3,
    // through a proxy that breaks the connection halfway.
    let state = from.transport.state(&servers[1].target()).await.unwrap();
    let (address, sent) = breaks_once(to.address.clone(), OBJECTS / 2 * SIZE).await;
    let target = Target {
        address,
        ..to.target()
    };
    let snapshot = SnapshotOf::<caravel_store::TypeConfig, _> {
        meta: state.meta,
        snapshot: state.image,
    };
    let vote = from.store.log_position().vote.unwrap();
    let response = from
        .transport
        .snapshot(&target, vote, snapshot, RPCOption::new(TIMEOUT))
        .await;
    response.unwrap();
    // Only the data that was in flight when the connection broke is sent again. Starting again
    // from the first frame would send one and a half times the snapshot's size.
    let sent = sent.load(Ordering::Relaxed);
    let all = OBJECTS * SIZE;
    assert!(
        (all..all + all / 4).contains(&sent),
        "{sent} bytes were sent of a snapshot of {all}"
    );
}

/// Starts a proxy to `to` that accepts its first connection and never responds on it, as if packets were lost.
async fn silent_once(to: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let _silent = listener.accept().await;
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&to).await.unwrap();
            tokio::spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_goes_silent_during_its_handshake_is_replaced() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let servers = three_voters(&authority).await;
    let to = Target {
        address: silent_once(servers[1].address.clone()).await,
        ..servers[1].target()
    };
    let transport = GrpcTransport::new();
    transport.speak_as(servers[0].store.identity(), servers[0].tls.clone());
    // The first call times out. The second would too, if it reused the silent connection.
    let first = transport.observe(&to).await.unwrap_err();
    assert!(first.message().contains("in time"), "{first}");
    let retried = timeout(TIMEOUT, transport.observe(&to)).await.unwrap();
    retried.unwrap();
}

/// Raft and its connections must run on dedicated threads. This test's runtime has a single thread,
/// which binds the ports and makes the first calls. `recv_timeout` then blocks that thread for the
/// whole election.
#[tokio::test]
async fn a_leader_is_elected_while_all_workers_are_blocked() {
    let authority = Authority::create(DEFAULT_ISSUER).unwrap();
    let mut servers = three_voters(&authority).await;
    let leader = servers
        .iter()
        .position(|server| server.store.status().leads);
    let gone = servers.remove(leader.unwrap_or(0));
    gone.store.shutdown().await;
    drop(gone);
    // Each remaining server writes from its Raft thread, and succeeds once there is a new leader.
    let (done, finished) = std::sync::mpsc::channel();
    let writers = servers.iter().map(|server| {
        let (store, done) = (server.store.clone(), done.clone());
        server.raft.run(async move {
            let write = |name: u64| {
                let object = Encoded::new(format!(r#"{{"metadata":{{"name":"{name}"}}}}"#));
                let key = Key::from(format!("/registry/core/configmaps/a/{name}"));
                store.commit(Txn::create(key, object.unwrap()))
            };
            while write(rand::random()).await.is_err() {}
            done.send(()).unwrap();
        })
    });
    let writers = Vec::from_iter(writers);
    for _ in &writers {
        finished.recv_timeout(TIMEOUT).unwrap();
    }
}
