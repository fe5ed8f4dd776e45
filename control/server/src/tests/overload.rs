//! Tests that a single server still commits and reads while all its async worker threads are
//! blocked, because Raft runs on a thread of its own.

use crate::config::ServerConfig;
use crate::quorum;
use caravel_api::{Encoded, Key};
use caravel_host::DedicatedThread;
use caravel_store::Txn;
use futures::FutureExt as _;
use std::time::Duration;
use tokio::net::TcpListener;

#[tokio::test]
async fn a_single_server_commits_and_reads_while_all_workers_are_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let config = ServerConfig {
        data_dir: dir.path().join("data"),
        etc_dir: dir.path().join("etc"),
        ..ServerConfig::default()
    };
    std::fs::create_dir_all(config.etc_dir.join("keys")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // This opens the datastore and starts Raft, with this server as the only member.
    let quorum = Box::pin(quorum::open(&config, listener)).await.unwrap();
    let key = Key::from("/registry/core/configmaps/a/b");
    let txn = Txn::create(
        key.clone(),
        Encoded::new(r#"{"metadata":{"name":"b"}}"#).unwrap(),
    );

    let client = DedicatedThread::start("client").unwrap();
    let store = quorum.store.clone();
    let (done, finished) = std::sync::mpsc::channel();
    let _writing = client.run(async move { done.send(store.commit(txn).await) });
    // While the client's thread commits, this blocks the only worker thread of the test's runtime.
    finished
        .recv_timeout(Duration::from_secs(60))
        .unwrap()
        .unwrap();

    // A linearizable read must complete on its first poll.
    let read = quorum.store.fresh_snapshot().now_or_never();
    let read = read.expect("the read should complete without waiting");
    assert!(read.unwrap().entry(&key).is_some());
    quorum.end().await;
}
