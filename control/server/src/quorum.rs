//! Makes a starting server a member of the Raft cluster. The server creates a cluster, joins one,
//! or returns to its cluster after a restart. At shutdown, a leader transfers the leadership.
//!
//! The [`Enrollment`] is a file outside the data directory that says which member of which cluster
//! this server is. The *founder* is the server that creates the cluster. A server is *admitted*
//! once its first start has finished.
//!
//! The entry point is [`open`]. It lets [`decide`] choose the kind of [`Start`], and opens the
//! store accordingly. Raft itself is in the store's crate.

pub mod contact;
pub mod enrollment;
pub mod join;
pub mod level;
pub mod liveness;
mod log_throttle;
mod peer_tls;
mod registration;
#[cfg(test)]
mod tests;
pub mod trial;

use crate::authority::{self, renewal::PeerCertificate};
use crate::config::ServerConfig;
use crate::config::settings::RestartNeeded;
use crate::config::settings::cache::Cache;
use crate::datastore::Datastore;
use anyhow::{Context, Result, bail, ensure};
use caravel_auth::Authority;
use caravel_auth::certificate;
use caravel_auth::join::JoinToken;
use caravel_client::{JoinError, JoinTarget, join_server};
use caravel_host::DedicatedThread;
use caravel_peers::membership::Membership;
use caravel_peers::{GrpcTransport, Member, PeerServer, PeerTls, PortCertificate, retired_keys};
use caravel_rpc::cluster::v1::{Settings, SignServerRequest};
use caravel_store::{Identity, Lost, OpenError, Store, StoreConfig, Target};
use enrollment::Enrollment;
use futures::FutureExt as _;
use log_throttle::LogThrottle;
use peer_tls::{NO_TLS, peer_certificate};
use registration::Refused;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for a peer's clock. It is short, because a peer that is down delays the start.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a leader that shuts down tries to transfer the leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How a starting server becomes a member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Create a new cluster of one server.
    Create,
    /// Continue a join: the server has an ID, but is not admitted yet.
    Join(Enrollment),
    /// Begin a join, by requesting an ID from the cluster. The process then restarts.
    RequestId,
    /// Restart with the existing store.
    Return(Option<Enrollment>),
}

/// The state of the store's directory, which is `db` in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreDir {
    Absent,
    /// A joining server creates the empty directory when it gets its ID.
    Empty,
    HasStore,
}

impl StoreDir {
    pub fn of(data_dir: &Path) -> Self {
        let dir = data_dir.join("db");
        // A partly created store counts too.
        if caravel_store::contains_datastore(&dir) {
            Self::HasStore
        } else if dir.exists() {
            Self::Empty
        } else {
            Self::Absent
        }
    }
}

/// Chooses the kind of start. The first row that matches applies:
///
/// ```text
/// store's directory   enrollment                      --join   start
/// has a store         any                             any      Return
/// absent              any                             yes      RequestId
/// absent or empty     admitted                        no       error: the store was lost
/// absent or empty     neither admitted nor founder    any      Join
/// empty               any other, or none              yes      RequestId
/// absent or empty     founder, not admitted; or none  no       Create
/// ```
pub(crate) fn decide(
    store_dir: StoreDir,
    enrollment: Option<Enrollment>,
    has_join_flag: bool,
) -> Result<Start> {
    Ok(match (store_dir, enrollment) {
        (StoreDir::HasStore, enrollment) => Start::Return(enrollment),
        // Request a new ID even if an enrollment exists. The old ID may have been removed, be bound
        // to the old disk, or belong to a cluster from before a restore.
        (StoreDir::Absent, _) if has_join_flag => Start::RequestId,
        // A member has lost its store.
        (_, Some(enrollment)) if enrollment.admitted && !has_join_flag => bail!(
            "this machine is server {} of cluster {}, but its data directory is empty. A server without its disk must not come \
             back under its old ID. With other servers left: remove it there (`caravel member remove {}`), then start this one \
             with --join URL --token TOKEN. With none left: restore a backup. To create a new cluster: remove the directory peer beside the keys",
            enrollment.id,
            enrollment.cluster,
            enrollment.id
        ),
        // The server has received its ID from a cluster, but has not created its store yet.
        (_, Some(enrollment)) if !enrollment.admitted && !enrollment.founder => {
            Start::Join(enrollment)
        }
        // A new machine, or a member that has lost its store, joins as a new server.
        _ if has_join_flag => Start::RequestId,
        // This is a new machine, or one that did not finish creating a cluster.
        _ => Start::Create,
    })
}

/// This server's membership in the quorum: its open store, and its connections to the other servers.
pub(crate) struct Quorum {
    pub store: Store,
    pub membership: Membership,
    pub authority: Arc<Authority>,
    transport: Arc<GrpcTransport>,
    /// Accepts the connections of the other servers.
    peer_server: PeerServer,
    /// Runs Raft, its heartbeats and all connections between servers.
    _raft: DedicatedThread,
}

/// Opens the store and registers this server. Returns once a majority has confirmed its membership.
///
/// # Errors
/// A failure that waiting cannot fix: a store that is damaged or belongs to another cluster, a
/// refused token, or a server that was removed.
pub(crate) async fn open(config: &ServerConfig, listener: TcpListener) -> Result<Quorum> {
    let etc = &config.etc_dir;
    let data_dir_lock = caravel_host::blocking(|| Datastore::lock(config))?;
    let start = decide(
        StoreDir::of(&config.data_dir),
        Enrollment::load(etc)?,
        config.join.is_some(),
    )?;
    let raft = DedicatedThread::start("raft").context("start Raft's thread")?;
    let transport = GrpcTransport::on(&raft);
    let enrollment = match start {
        Start::Create => None,
        Start::Return(enrollment) => enrollment,
        Start::Join(enrollment) => Some(enrollment),
        Start::RequestId => {
            // `request_id` also saves the cluster's settings, which take effect only at a restart.
            request_id(config, &transport).await?;
            return Err(RestartNeeded.into());
        }
    };
    // Open the store on Raft's thread, because the store's tasks run on the thread that opens it.
    let opening = open_store(config.clone(), enrollment.clone(), transport.clone());
    let store = raft.run(opening.boxed()).await?;
    drop(data_dir_lock);
    let tls = peer_certificate(&config.etc_dir, &store, enrollment.as_ref()).await?;
    // `speak_as` sets the identity and the certificate that this server presents to its peers.
    transport.speak_as(store.identity(), tls.clone());
    let peer_server = caravel_peers::serve(listener, &tls, &store, transport.clone())
        .context("serve the peer port")?;

    let renewal = PeerCertificate {
        store: store.clone(),
        transport: transport.clone(),
        port: peer_server.certificate(),
        etc: etc.clone(),
    };
    let me = this_member(config, &store);
    // To find the other servers, use the addresses that were saved at the join, and `--join`.
    let peers = peers_at_join(enrollment.as_ref());
    let join = config.join.as_deref().unwrap_or_default();
    let registration = Box::pin(registration::run(&store, &transport, &me, &peers, join));
    // The registration makes this server a voter. It may wait a long time for a quorum.
    if let Err(error) = renewal.keep_valid_during(registration).await {
        // If the cluster has refused an unfinished join and the server now has a different token,
        // move the data away and restart, to join from the beginning. Other errors are fatal.
        let may_join_again = error.is::<Refused>() && has_new_token(config, enrollment.as_ref());
        if !may_join_again {
            return Err(error);
        }
        store.shutdown().await;
        peer_server.stop().await;
        let old = caravel_host::blocking(|| Datastore::lock(config)?.abandon())?;
        tracing::warn!(old = %old.display(), "the unfinished join was refused: its data was moved away, and the server joins with its new token");
        return Err(RestartNeeded.into());
    }

    // Compare clocks with the other servers before any further certificate is issued.
    Box::pin(renewal.clocks().compare(CLOCK_TIMEOUT)).await;
    // Load the CA (`Authority`) only now that the replica has caught up, because the CA may have
    // been rotated while this server was down.
    let authority = match authority::local(&store)? {
        Some(authority) => authority,
        None => authority::load_or_create(&store).await?,
    };
    save_as_admitted(etc, &store, enrollment.as_ref())?;
    Ok(Quorum {
        membership: Membership::new(store.clone(), transport.clone()),
        store,
        authority: Arc::new(authority),
        transport,
        peer_server,
        _raft: raft,
    })
}

/// The ID and the address of each server that was a member when this one joined.
fn peers_at_join(enrollment: Option<&Enrollment>) -> Vec<(u64, String)> {
    enrollment
        .map(|enrollment| enrollment.peers.clone())
        .unwrap_or_default()
}

/// Whether this server's join is unfinished, and the server now has a different token to join with.
fn has_new_token(config: &ServerConfig, enrollment: Option<&Enrollment>) -> bool {
    let (Some(enrollment), Some(setting)) = (enrollment, config.join_token.as_deref()) else {
        return false;
    };
    config.join.is_some()
        && JoinToken::from_setting(setting).is_ok_and(|token| enrollment.may_rejoin_with(&token.id))
}

fn save_as_admitted(etc: &Path, store: &Store, earlier: Option<&Enrollment>) -> Result<()> {
    let identity = store.identity();
    let admitted = Enrollment {
        cluster: format!("{:032x}", identity.cluster),
        id: identity.node,
        // Without an enrollment, the ID shows whether this server has created the cluster.
        founder: earlier.map_or(identity.node == 1, |earlier| earlier.founder),
        admitted: true,
        peers: peers_at_join(earlier),
        token: None,
        created_by: enrollment::creator(etc),
    };
    // An unchanged file is not written, because the disk may be full.
    if earlier == Some(&admitted) {
        return Ok(());
    }
    admitted.save(etc)
}

fn this_member(config: &ServerConfig, store: &Store) -> Member {
    let identity = store.identity();
    Member {
        id: identity.node,
        name: config.name.clone(),
        peer_address: config.peer_address(),
        api_url: config.node_url(),
        // The random ID of the data directory, which tells a wiped disk from the original.
        incarnation: identity.incarnation,
        removed: false,
        // The highest version of the Raft log's formats that this server can read.
        supports: store.supports().0,
    }
}

async fn open_store(
    config: ServerConfig,
    enrollment: Option<Enrollment>,
    transport: Arc<GrpcTransport>,
) -> Result<Store> {
    let enrollment = enrollment.as_ref();
    let dir = config.data_dir.join("db");
    let mut store_config = StoreConfig::single(&dir, config.etc_dir.join("keys"));
    store_config.address = config.peer_address();
    store_config.timing = config.timing();
    // During an upgrade, a new binary runs on trial and may be rolled back. It must then not offer
    // a higher level (version of the log's formats) than the old binary can read.
    if let Some(trial) = caravel_upgrade::trial::Trial::current() {
        store_config.supports = store_config.supports.min(caravel_store::Level(trial.level));
        store_config.is_on_trial = true;
    }
    if let Some(enrollment) = enrollment {
        store_config.node_id = enrollment.id;
        store_config.cluster = Some(enrollment.cluster()?);
        // An admitted server whose datastore is blank has lost it, and must not start a new one.
        store_config.bootstrap = enrollment.founder && !enrollment.admitted;
        let guard = dir.join("guard");
        ensure!(
            !enrollment.admitted || guard.exists(),
            "the datastore is damaged: {} is missing. With other servers left: move the data directory away and join again as a new server. With none: restore a backup",
            guard.display()
        );
    }
    let opened = match Store::open_with(store_config.clone(), transport.clone()).await {
        // The stored objects are unreadable, but another server may have a copy.
        Err(OpenError::Lost(lost)) => {
            Box::pin(open_from_peer(
                &config,
                store_config,
                &lost,
                enrollment,
                transport,
            ))
            .await
        }
        opened => opened.map_err(anyhow::Error::from),
    };
    opened.with_context(|| format!("open the store in {}", dir.display()))
}

/// Opens a store whose objects are unreadable, and replaces the objects with another server's copy.
/// Retries until a server sends a usable copy. `lost` describes the damaged store.
async fn open_from_peer(
    config: &ServerConfig,
    store_config: StoreConfig,
    lost: &Lost,
    enrollment: Option<&Enrollment>,
    transport: Arc<GrpcTransport>,
) -> Result<Store> {
    let mut targets = lost.members.clone();
    for (id, address) in peers_at_join(enrollment) {
        if id != lost.identity.node && !targets.iter().any(|target| target.id == id) {
            targets.push(Target { id, address });
        }
    }
    tracing::warn!(what = %lost.what, "the objects cannot be read: requesting them from another server");
    let tls = caravel_host::blocking(|| enrollment::load_tls(&config.etc_dir))?.context(NO_TLS)?;
    transport.speak_as(lost.identity, tls);
    let mut throttle = LogThrottle::new();
    loop {
        for target in &targets {
            let received = match transport.state(target).await {
                Ok(received) => received,
                Err(status) => {
                    throttle.log_if_due(|| {
                        tracing::warn!(server = target.id, reason = %status.message(), "cannot get the objects from a peer: start that server, or restore a snapshot if no other has any");
                    });
                    continue;
                }
            };
            match Store::open_mended(store_config.clone(), transport.clone(), received).await {
                // That server's copy is too old. Try the next one.
                Err(OpenError::Lost(_)) => {}
                opened => return Ok(opened?),
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Gets a server ID, a certificate, the settings and the encryption keys from a cluster.
async fn request_id(config: &ServerConfig, transport: &GrpcTransport) -> Result<()> {
    let servers = config.join.clone().unwrap_or_default();
    let mut throttle = LogThrottle::new();
    let token = complete_token(config, &servers, &mut throttle).await?;
    let (key, csr) = certificate::signing_request(&config.name)?;
    let target = JoinTarget {
        servers: servers.clone(),
        ca_hash: token.ca_hash.clone(),
        ..JoinTarget::default()
    };
    let request = SignServerRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        name: config.name.clone(),
        csr,
        settings: Some(Settings {
            values: config.settings.given.clone().into_iter().collect(),
        }),
    };
    let response = loop {
        match join_server(&target, request.clone()).await {
            Ok(response) => break response,
            Err(error) => wait_to_retry(error, &mut throttle).await?,
        }
    };
    let cluster_bytes: [u8; 16] = response
        .cluster
        .try_into()
        .map_err(|_| anyhow::anyhow!("the server's response has no cluster ID"))?;
    let cluster = u128::from_be_bytes(cluster_bytes);
    let enrollment = Enrollment {
        cluster: format!("{cluster:032x}"),
        id: response.id,
        founder: false,
        admitted: false,
        created_by: enrollment::creator(&config.etc_dir),
        peers: response
            .peers
            .into_iter()
            .map(|peer| (peer.id, peer.address))
            .collect(),
        token: Some(token.id.clone()),
    };
    ensure!(
        !enrollment.peers.is_empty(),
        "the server's response lists no peers"
    );
    let tls = PeerTls {
        ca: response.ca_certificates,
        certificate: response.certificate,
        key,
    };
    // Use the new certificate to fetch the encryption keys. The incarnation, which is the ID of the
    // data directory, is 0 because there is no store yet.
    let joining = Identity {
        cluster,
        node: enrollment.id,
        incarnation: 0,
    };
    transport.speak_as(joining, tls.clone());
    copy_keys(transport, &enrollment.peers, &config.etc_dir.join("keys")).await?;
    enrollment::save_tls(&config.etc_dir, &tls)?;
    enrollment.save(&config.etc_dir)?;
    // Create the directory last: while it is absent, a start requests a new ID instead of resuming
    // an older join.
    let dir = config.data_dir.join("db");
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.with_context(|| format!("create {}", dir.display()))?;
    if let Some(settings) = response.settings {
        let cache = Cache {
            values: settings.values.into_iter().collect(),
            given: config.settings.given.clone(),
        };
        cache.save(&dir)?;
    }
    tracing::info!(id = enrollment.id, cluster = %enrollment.cluster, "received a server ID from the cluster");
    Ok(())
}

/// Parses `--token`. A token that is only a secret lacks the CA's hash, which is then requested
/// from `servers`.
async fn complete_token(
    config: &ServerConfig,
    servers: &[String],
    throttle: &mut LogThrottle,
) -> Result<JoinToken> {
    let setting = config.join_token.as_deref().context(
        "joining needs --token: `caravel token create --role server` on a server prints one",
    )?;
    let mut token = JoinToken::from_setting(setting).context("--token")?;
    while token.ca_hash.is_empty() {
        match caravel_client::join::ca_hash(servers, &token.secret).await {
            Ok(hash) => token.ca_hash = hash,
            Err(error) => wait_to_retry(error, throttle).await?,
        }
    }
    Ok(token)
}

/// Sleeps before a retry if `error` is temporary. Otherwise it fails with `error`.
async fn wait_to_retry(error: JoinError, throttle: &mut LogThrottle) -> Result<()> {
    if !error.is_temporary() {
        return Err(error).context("join the cluster");
    }
    throttle.log_if_due(|| tracing::warn!("cannot join yet: {error}: {}", error.remedy()));
    sleep(RETRY_DELAY).await;
    Ok(())
}

/// Copies the keys for encryption at rest into `dir`, from the first of `peers` that sends them.
async fn copy_keys(transport: &GrpcTransport, peers: &[(u64, String)], dir: &Path) -> Result<()> {
    let mut refused = Vec::new();
    for (id, address) in peers {
        let target = Target {
            id: *id,
            address: address.clone(),
        };
        match transport.keys(&target).await {
            Ok((keys, current)) => {
                caravel_store::keys::take_over(dir, &keys, current)?;
                // Fetch the retired (no longer current) keys now, because the peer may be removed
                // as soon as the joining server becomes a voter. A failure is retried later.
                retired_keys::fetch(transport, &target, dir).await;
                return Ok(());
            }
            Err(status) => refused.push(format!("{address}: {}", status.message())),
        }
    }
    bail!(
        "no server sent the encryption keys: {}. Check that the peer port is open between the servers",
        refused.join("; ")
    )
}

/// Why this server can no longer take part in the quorum.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuorumError {
    #[error("{0}")]
    Store(String),
    #[error(
        "this server was removed from the cluster. To let it join again as a new one: move its data directory away, and \
         start it with --join URL --token TOKEN"
    )]
    Removed,
}

pub(crate) async fn until_store_fails(store: Store) -> Result<(), QuorumError> {
    Err(QuorumError::Store(store.failure().await))
}

pub(crate) async fn until_removed(transport: Arc<GrpcTransport>) -> Result<(), QuorumError> {
    // The sender lives as long as `transport`.
    _ = transport.removed().wait_for(|removed| *removed).await;
    Err(QuorumError::Removed)
}

impl Quorum {
    pub fn until_listener_stops(&self) -> impl Future<Output = ()> + use<> {
        self.peer_server.stopped()
    }

    pub fn transport(&self) -> Arc<GrpcTransport> {
        self.transport.clone()
    }

    pub fn port(&self) -> PortCertificate {
        self.peer_server.certificate()
    }

    /// Transfers the leadership, if there is another voter, and closes the store.
    pub async fn end(self) {
        let status = self.store.status();
        if status.leads && status.voters.len() > 1 {
            let transferred = self
                .store
                .members()
                .transfer(None, Instant::now() + TRANSFER_TIMEOUT)
                .await;
            match transferred {
                Ok(to) => tracing::info!(to, "transferred the leadership"),
                Err(error) => tracing::warn!(%error, "the leadership was not transferred"),
            }
        }
        self.store.shutdown().await;
        self.peer_server.stop().await;
    }
}
