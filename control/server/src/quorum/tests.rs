//! Tests how a starting server chooses between creating, joining and returning to a cluster, and
//! which certificate it then presents to the other servers.
//!
//! The *enrollment* is a file that says which member of which cluster the server is. The *founder*
//! is the server that created the cluster, and a server is *admitted* once its first start has
//! finished.

use super::*;

#[test]
fn the_kind_of_start_follows_from_disk_and_enrollment() {
    let member = Enrollment {
        cluster: String::new(),
        id: 2,
        founder: false,
        admitted: true,
        peers: Vec::new(),
        token: None,
        created_by: None,
    };
    let not_admitted = Enrollment {
        admitted: false,
        ..member.clone()
    };
    let founder = Enrollment {
        founder: true,
        ..member.clone()
    };
    // `join` is whether `--join` is set. `None` means that the start is refused.
    let start_for = |store_dir, enrolled, join| decide(store_dir, enrolled, join).ok();
    assert_eq!(start_for(StoreDir::Empty, None, false), Some(Start::Create));
    assert_eq!(
        start_for(StoreDir::Empty, None, true),
        Some(Start::RequestId)
    );
    // The server had received its ID, and was interrupted before it created its store.
    assert_eq!(
        start_for(StoreDir::Empty, Some(not_admitted.clone()), true),
        Some(Start::Join(not_admitted.clone()))
    );
    // The same server, but its store's directory has been moved away.
    assert_eq!(
        start_for(StoreDir::Absent, Some(not_admitted), true),
        Some(Start::RequestId)
    );
    // A leftover `join` setting never makes a server abandon its store.
    assert_eq!(
        start_for(StoreDir::HasStore, Some(member.clone()), true),
        Some(Start::Return(Some(member.clone())))
    );
    // A server with a wiped disk is refused, unless `join` is set: then it joins as a new server.
    assert_eq!(
        start_for(StoreDir::Empty, Some(member.clone()), false),
        None
    );
    assert_eq!(
        start_for(StoreDir::Empty, Some(member), true),
        Some(Start::RequestId)
    );
    assert_eq!(start_for(StoreDir::Empty, Some(founder), false), None);
}

#[tokio::test]
async fn a_founder_whose_newest_entries_are_lost_uses_its_saved_certificate() {
    let etc = tempfile::tempdir().unwrap();
    let store = Store::memory().await.unwrap();
    let enrolled = Enrollment {
        cluster: String::new(),
        id: 1,
        founder: true,
        admitted: true,
        peers: Vec::new(),
        token: None,
        created_by: None,
    };
    let joined = Enrollment {
        founder: false,
        ..enrolled.clone()
    };
    // The store is empty, as if its entries with the cluster's CA were lost. A server that joined
    // then fails, unless it has a saved certificate.
    let lost = peer_certificate(etc.path(), &store, Some(&joined)).await;
    assert!(lost.is_err());
    let saved = PeerTls {
        ca: "ca".into(),
        certificate: "certificate".into(),
        key: "key".into(),
    };
    enrollment::save_tls(etc.path(), &saved).unwrap();
    let tls = peer_certificate(etc.path(), &store, Some(&enrolled))
        .await
        .unwrap();
    assert_eq!(tls.certificate, saved.certificate);
    // The founder must not create a new CA, because the other servers may still use the lost CA.
    assert!(authority::local(&store).unwrap().is_none());

    // A server that creates a cluster ignores the certificate that an older cluster left.
    let tls = peer_certificate(etc.path(), &store, None).await.unwrap();
    assert_ne!(tls.certificate, saved.certificate);

    // If the lost entries include a CA rotation, the saved certificate from the newer CA is used.
    let stored = authority::local(&store).unwrap().unwrap();
    stored.replace(&stored.rotated().unwrap()).unwrap();
    let newer = authority::issue_peer_tls(&stored, 1).unwrap();
    enrollment::save_tls(etc.path(), &newer).unwrap();
    let tls = peer_certificate(etc.path(), &store, Some(&enrolled))
        .await
        .unwrap();
    assert_eq!(tls.certificate, newer.certificate);
}

#[tokio::test]
async fn until_listener_stops_returns_when_the_raft_thread_exits() {
    let dir = tempfile::tempdir().unwrap();
    let config = super::ServerConfig {
        data_dir: dir.path().join("data"),
        etc_dir: dir.path().join("etc"),
        ..Default::default()
    };
    std::fs::create_dir_all(config.etc_dir.join("keys")).unwrap();
    let listener = super::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let quorum = Box::pin(super::open(&config, listener)).await.unwrap();
    quorum.store.shutdown().await;
    let stopped = quorum.until_listener_stops();
    let super::Quorum { _raft: thread, .. } = quorum;
    // Dropping the thread that runs Raft also stops the listener for other servers.
    drop(thread);
    assert!(
        tokio::time::timeout(super::Duration::from_secs(60), stopped)
            .await
            .is_ok()
    );
}
