//! Opens the store for the benchmark command `kv-serve`. With `--server NUMBER`, the store is one
//! of three replicas, which run as separate processes and connect over mutual TLS on loopback.
//!
//! Server 1 creates the certificates of all servers, and writes an *invitation* file for each
//! server into a shared directory. A server reads its invitation to join the cluster, and again
//! after a restart. The leader writes its number to the file `leader` in that directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use caravel_auth::Authority;
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_peers::{GrpcTransport, Member, PeerServer, PeerTls, roster, serve};
use caravel_rpc::peer::v1::AdmitRequest;
use caravel_store::{Store, StoreConfig, Target, Timing};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

const SERVERS: u64 = 3;
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
#[group(id = "quorum")]
pub struct Args {
    /// Number of this server of three; without it a server is alone
    #[arg(long, requires = "shared")]
    server: Option<u64>,
    /// Directory in which the servers find each other
    #[arg(long)]
    shared: Option<PathBuf>,
    #[arg(long, default_value = "127.0.0.1:12381")]
    peer: SocketAddr,
}

/// The certificates and the cluster ID that a server needs in order to join.
#[derive(Serialize, Deserialize)]
struct Invitation {
    ca: String,
    certificate: String,
    key: String,
    cluster: u128,
    /// The peer address of server 1.
    first: String,
}

impl Invitation {
    fn path(shared: &Path, number: u64) -> PathBuf {
        shared.join(format!("{number}.json"))
    }

    fn write(
        shared: &Path,
        number: u64,
        tls: PeerTls,
        first: &str,
        cluster: u128,
    ) -> anyhow::Result<()> {
        let invitation = Invitation {
            ca: tls.ca,
            certificate: tls.certificate,
            key: tls.key,
            cluster,
            first: first.to_owned(),
        };
        let new = shared.join(format!("{number}.new"));
        std::fs::write(&new, serde_json::to_vec(&invitation)?)?;
        Ok(std::fs::rename(new, Self::path(shared, number))?)
    }

    fn tls(&self) -> PeerTls {
        PeerTls {
            ca: self.ca.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        }
    }
}

pub struct Opened {
    pub store: Store,
    _served: Option<PeerServer>,
}

pub async fn open(args: Args, dir: &Path) -> anyhow::Result<Opened> {
    let (Some(number), Some(shared)) = (args.server, &args.shared) else {
        let config = StoreConfig::single(dir.join("data"), dir.join("keys"));
        let store = Store::open(config).await.context("open the store")?;
        return Ok(Opened {
            store,
            _served: None,
        });
    };
    std::fs::create_dir_all(shared).context("create the directory shared by the servers")?;
    let opened = if dir.join("data").exists() {
        restart(dir, shared, number, args.peer).await
    } else if number == 1 {
        create_cluster(dir, shared, args.peer).await
    } else {
        join_cluster(dir, shared, number, args.peer).await
    }?;
    let (mut leadership, file) = (opened.store.leadership(), shared.join("leader"));
    // `leadership` is `Some` while this server leads. Write the file each time that this begins.
    tokio::spawn(async move {
        while leadership.wait_for(Option::is_some).await.is_ok() {
            let written = std::fs::write(&file, number.to_string());
            if written.is_err() || leadership.wait_for(Option::is_none).await.is_err() {
                break;
            }
        }
    });
    Ok(opened)
}

async fn restart(
    dir: &Path,
    shared: &Path,
    number: u64,
    peer: SocketAddr,
) -> anyhow::Result<Opened> {
    let file = std::fs::read(Invitation::path(shared, number))?;
    let known: Invitation = serde_json::from_slice(&file)?;
    let (opened, _) = start_replica(dir, number, Some(known.cluster), peer, known.tls()).await?;
    Ok(opened)
}

async fn create_cluster(dir: &Path, shared: &Path, peer: SocketAddr) -> anyhow::Result<Opened> {
    let authority = Authority::create(DEFAULT_ISSUER)?;
    let tls = |id| -> anyhow::Result<PeerTls> {
        let issued = authority.issue_peer(id)?;
        Ok(PeerTls {
            ca: authority.ca_pem(),
            certificate: issued.cert_pem,
            key: issued.key_pem,
        })
    };
    let own_tls = tls(1)?;
    let (opened, _) = start_replica(dir, 1, None, peer, own_tls.clone()).await?;
    let me = opened.store.identity();
    let own_address = peer.to_string();
    Invitation::write(shared, 1, own_tls, &own_address, me.cluster)?;
    let own = Member {
        id: me.node,
        incarnation: me.incarnation,
        peer_address: own_address.clone(),
        ..Member::default()
    };
    // The roster is the list of servers in the store. An invitation reserves an ID in it.
    roster::write(&opened.store, &own).await?;
    for _ in 1..SERVERS {
        let id = roster::invite(&opened.store, "bench").await?;
        Invitation::write(shared, id, tls(id)?, &own_address, me.cluster)?;
    }
    Ok(opened)
}

async fn join_cluster(
    dir: &Path,
    shared: &Path,
    number: u64,
    peer: SocketAddr,
) -> anyhow::Result<Opened> {
    let file = Invitation::path(shared, number);
    let invited = async {
        while !file.exists() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(JOIN_TIMEOUT, invited)
        .await
        .context("nobody invited this server")?;
    let invitation: Invitation = serde_json::from_slice(&std::fs::read(file)?)?;
    let (opened, transport) = start_replica(
        dir,
        number,
        Some(invitation.cluster),
        peer,
        invitation.tls(),
    )
    .await?;
    let me = opened.store.identity();
    let request = AdmitRequest {
        id: me.node,
        incarnation: me.incarnation,
        name: format!("server-{number}"),
        peer_address: peer.to_string(),
        api_url: String::new(),
        // The highest feature level (version of the log formats) that this binary supports.
        supports: opened.store.supports().0,
    };
    let first = Target {
        id: 1,
        address: invitation.first,
    };
    // The membership changes one server at a time. While another server is being admitted, the
    // request fails with `FailedPrecondition` and is retried.
    let admitted = async {
        loop {
            match transport.admit(&first, request.clone()).await {
                Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                    sleep(POLL_INTERVAL).await;
                }
                other => return other,
            }
        }
    };
    let answer = timeout(JOIN_TIMEOUT, admitted)
        .await
        .context("this server is not admitted")??;
    anyhow::ensure!(answer.voter, "this server got no vote");
    Ok(opened)
}

/// Opens the store and listens for the other servers. If `cluster` is `None`, a new cluster is
/// created.
async fn start_replica(
    dir: &Path,
    node_id: u64,
    cluster: Option<u128>,
    peer: SocketAddr,
    tls: PeerTls,
) -> anyhow::Result<(Opened, Arc<GrpcTransport>)> {
    let listener = TcpListener::bind(peer)
        .await
        .context("listen for the other servers")?;
    let transport = GrpcTransport::new();
    let config = StoreConfig {
        node_id,
        cluster,
        bootstrap: cluster.is_none(),
        address: peer.to_string(),
        timing: Timing::default(),
        ..StoreConfig::single(dir.join("data"), dir.join("keys"))
    };
    let store = Store::open_with(config, transport.clone())
        .await
        .context("open the store")?;
    transport.speak_as(store.identity(), tls.clone());
    let served = serve(listener, &tls, &store, transport.clone())?;
    let opened = Opened {
        store,
        _served: Some(served),
    };
    Ok((opened, transport))
}
