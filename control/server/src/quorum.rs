//! Makes a starting server a member of the quorum: it creates a cluster, joins one, or returns to one. At shutdown it
//! transfers the leadership.
//!
//! [`open`] chooses the case from the data directory and the [`Enrollment`], and opens the store accordingly. Raft
//! itself is in the store's crate. The usual cases:
//!
//! ```text
//! store     enrollment      --join    start
//! exists    any             any       Return
//! absent    none            no        Found
//! absent    any             yes       Ask, then a restart
//! empty     not admitted    any       Join
//! absent    admitted        no        error: the disk was lost
//! ```

mod log_throttle;
mod registration;

use crate::authority::{self, renewal::PeerCertificate};
use crate::config::ServerConfig;
use crate::datastore::Datastore;
use crate::enrollment::{self, Enrollment};
use crate::settings::{RestartNeeded, cache::Cache};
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
use futures::FutureExt as _;
use log_throttle::LogThrottle;
use registration::Refused;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

const RETRY: Duration = Duration::from_secs(1);
/// The error when neither the store nor the enrollment's files provide a peer certificate.
const NO_TLS: &str = "the certificate for the other servers is lost: its files are not in the directory peer beside the keys. \
                      Put them back from a backup of the machine, or move the data directory away and join again with --join URL --token TOKEN";
/// How long a leader that shuts down tries to transfer the leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How a starting server becomes a member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Create a new cluster of one server.
    Found,
    /// Continue a join: the server has an ID, but is not admitted yet.
    Join(Enrollment),
    /// Begin a join, by requesting an ID from the cluster.
    Ask,
    Return(Option<Enrollment>),
}

/// What the data directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disk {
    Absent,
    /// The store's directory, but no store. A join creates the directory when it gets its ID.
    Empty,
    Begun,
}

impl Disk {
    pub fn of(data_dir: &Path) -> Self {
        let dir = data_dir.join("db");
        if caravel_store::is_begun(&dir) {
            Self::Begun
        } else if dir.exists() {
            Self::Empty
        } else {
            Self::Absent
        }
    }
}

/// Chooses the kind of start. `join` is whether `--join` is set.
pub(crate) fn decide(disk: Disk, place: Option<Enrollment>, join: bool) -> Result<Start> {
    Ok(match (disk == Disk::Begun, place) {
        // The data was moved away. The old ID may have been removed, or belong to that disk or to a cluster from before a restore.
        (false, _) if join && disk == Disk::Absent => Start::Ask,
        (true, place) => Start::Return(place),
        (false, Some(place)) if place.admitted && !join => bail!(
            "this machine is server {} of cluster {}, but its data directory is empty. A server without its disk must not come \
             back under its old ID. With other servers left: remove it there (`caravel member remove {}`), then start this one \
             with --join URL --token TOKEN. With none left: restore a backup. To create a new cluster: remove the directory peer beside the keys",
            place.id,
            place.cluster,
            place.id
        ),
        (false, Some(place)) if !place.admitted && !place.founder => Start::Join(place),
        (false, Some(place)) if !place.admitted && !join => {
            debug_assert!(place.founder);
            Start::Found
        }
        (false, _) if join => Start::Ask,
        (false, _) => Start::Found,
    })
}

/// This server's membership in the quorum: its open store, and its connections to the other servers.
pub(crate) struct Quorum {
    pub store: Store,
    pub membership: Membership,
    pub authority: Arc<Authority>,
    transport: Arc<GrpcTransport>,
    served: PeerServer,
    /// Runs Raft, its heartbeats and all connections between servers.
    _raft: DedicatedThread,
}

/// Opens the store and registers this server. Returns once a majority has confirmed its membership.
///
/// # Errors
/// A failure that waiting cannot fix: a damaged or foreign disk, a refused token, or a server that was removed.
pub(crate) async fn open(config: &ServerConfig, listener: TcpListener) -> Result<Quorum> {
    let etc = &config.etc_dir;
    let datastore = caravel_host::blocking(|| Datastore::lock(config))?;
    let start = decide(
        Disk::of(&config.data_dir),
        Enrollment::load(etc)?,
        config.join.is_some(),
    )?;
    let raft = DedicatedThread::start("raft").context("start Raft's thread")?;
    let transport = GrpcTransport::on(&raft);
    let place = match start {
        Start::Found => None,
        Start::Return(place) => place,
        Start::Join(place) => Some(place),
        Start::Ask => {
            request_id(config, &transport).await?;
            return Err(RestartNeeded.into());
        }
    };
    // The store's tasks stay on the thread that opens it.
    let opening = open_store(config.clone(), place.clone(), transport.clone());
    let store = raft.run(opening.boxed()).await?;
    drop(datastore);
    let tls = credentials(&config.etc_dir, &store, place.as_ref()).await?;
    transport.speak_as(store.identity(), tls.clone());
    let served = caravel_peers::serve(listener, &tls, &store, transport.clone())
        .context("serve the peer port")?;
    let renewal = PeerCertificate {
        store: store.clone(),
        transport: transport.clone(),
        port: served.certificate(),
        etc: etc.clone(),
    };
    let me = member(config, &store);
    let peers = place.as_ref().map(|place| place.peers.clone());
    let peers = peers.unwrap_or_default();
    let join = config.join.as_deref().unwrap_or_default();
    let registration = Box::pin(registration::run(&store, &transport, &me, &peers, join));
    if let Err(error) = renewal.during(registration).await {
        let token = config.join.as_ref().and(config.join_token.as_deref());
        let token = token.and_then(|token| JoinToken::from_setting(token).ok());
        let has_new_token = place
            .zip(token)
            .is_some_and(|(place, token)| place.gives_way_to(&token.id));
        if !(has_new_token && error.is::<Refused>()) {
            return Err(error);
        }
        store.shutdown().await;
        served.stop().await;
        let old = caravel_host::blocking(|| Datastore::lock(config)?.abandon())?;
        tracing::warn!(old = %old.display(), "the unfinished join was refused: its data was moved away, and the server joins with its new token");
        return Err(RestartNeeded.into());
    }
    // Compare clocks before any certificate is dated. A server that is off must not delay the start for long.
    Box::pin(renewal.clocks().compare(RETRY / 2)).await;
    // The replica is current now: the CA may have been rotated while this server was down.
    let authority = match authority::local(&store)? {
        Some(authority) => authority,
        None => authority::load_or_create(&store).await?,
    };
    let identity = store.identity();
    let place = Enrollment {
        cluster: format!("{:032x}", identity.cluster),
        id: identity.node,
        founder: place.as_ref().is_none_or(|place| place.founder),
        admitted: true,
        peers: place.map(|place| place.peers).unwrap_or_default(),
        token: None,
        created_by: enrollment::creator(etc),
    };
    place.save(etc)?;
    Ok(Quorum {
        membership: Membership::new(store.clone(), transport.clone()),
        store,
        authority: Arc::new(authority),
        transport,
        served,
        _raft: raft,
    })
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
        self.served.stopped()
    }

    pub fn transport(&self) -> Arc<GrpcTransport> {
        self.transport.clone()
    }

    pub fn port(&self) -> PortCertificate {
        self.served.certificate()
    }

    /// Transfers the leadership, if there is another voter, and closes the store.
    pub async fn end(self) {
        let status = self.store.status();
        if status.leads && status.voters.len() > 1 {
            let handed = self
                .store
                .members()
                .transfer(None, Instant::now() + TRANSFER_TIMEOUT)
                .await;
            match handed {
                Ok(to) => tracing::info!(to, "transferred the leadership"),
                Err(error) => tracing::warn!(%error, "the leadership was not transferred"),
            }
        }
        self.store.shutdown().await;
        self.served.stop().await;
    }
}

fn member(config: &ServerConfig, store: &Store) -> Member {
    let identity = store.identity();
    Member {
        id: identity.node,
        name: config.name.clone(),
        peer_address: config.peer_address(),
        api_url: config.node_url(),
        incarnation: identity.incarnation,
        removed: false,
        supports: store.supports().0,
    }
}

async fn open_store(
    config: ServerConfig,
    place: Option<Enrollment>,
    transport: Arc<GrpcTransport>,
) -> Result<Store> {
    let place = place.as_ref();
    let dir = config.data_dir.join("db");
    let mut store = StoreConfig::single(&dir, config.etc_dir.join("keys"));
    store.address = config.peer_address();
    store.timing = config.timing();
    if let Some(trial) = caravel_upgrade::trial::Trial::current() {
        store.supports = store.supports.min(caravel_store::Level(trial.level));
        store.is_on_trial = true;
    }
    if let Some(place) = place {
        store.node_id = place.id;
        store.cluster = Some(place.cluster()?);
        store.bootstrap = place.founder;
    }
    let opened = match Store::open_with(store.clone(), transport.clone()).await {
        Err(OpenError::Lost(lost)) => {
            Box::pin(open_from_peer(&config, store, &lost, place, transport)).await
        }
        opened => opened.map_err(anyhow::Error::from),
    };
    opened.with_context(|| format!("open the store in {}", dir.display()))
}

/// Opens a store whose objects are unreadable, with a copy from another server. It retries until it gets one.
async fn open_from_peer(
    config: &ServerConfig,
    store: StoreConfig,
    lost: &Lost,
    place: Option<&Enrollment>,
    transport: Arc<GrpcTransport>,
) -> Result<Store> {
    let enrolled_peers = place.map(|place| place.peers.clone()).unwrap_or_default();
    let mut targets = lost.members.clone();
    for (id, address) in enrolled_peers {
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
                    throttle.now_and_then(|| {
                        tracing::warn!(server = target.id, reason = %status.message(), "cannot get the objects from a peer: start that server, or restore a snapshot if no other has any");
                    });
                    continue;
                }
            };
            match Store::open_mended(store.clone(), transport.clone(), received).await {
                // That server's copy is too old. Try the next one.
                Err(OpenError::Lost(_)) => {}
                opened => return Ok(opened?),
            }
        }
        sleep(RETRY).await;
    }
}

/// The peer certificate. It is newly issued if this replica has the CA or creates it, and otherwise the saved one.
async fn credentials(etc: &Path, store: &Store, place: Option<&Enrollment>) -> Result<PeerTls> {
    let founds = place.is_none_or(|place| place.founder);
    let saved = || Ok::<_, anyhow::Error>(enrollment::load_tls(etc)?.filter(|_| place.is_some()));
    let authority = match authority::local(store)? {
        Some(authority) => authority,
        // The replica lost its newest entries in a power failure. Even a founder uses the saved certificate: other
        // servers may have joined since, and would accept none from a new CA.
        None => match saved()? {
            Some(tls) => return Ok(tls),
            None if founds => authority::load_or_create(store).await?,
            None => bail!(NO_TLS),
        },
    };
    // The lost entries may include a CA rotation, after which the others refuse what this replica's CA signs.
    if let Ok(Some(tls)) = saved()
        && certificate::parse_pem(&tls.certificate).len() > 1
        && certificate::hash_of_first(&tls.ca)
            .is_some_and(|ca| !certificate::hashes(&authority.ca_pem()).contains(&ca))
    {
        return Ok(tls);
    }
    let tls = authority::peer(&authority, store.identity().node)?;
    enrollment::save_tls(etc, &tls)?;
    Ok(tls)
}

/// Gets a server ID, a certificate, the settings and the key ring from a cluster.
async fn request_id(config: &ServerConfig, transport: &GrpcTransport) -> Result<()> {
    let servers = config.join.clone().unwrap_or_default();
    let token = config.join_token.as_deref().context(
        "joining needs --token: `caravel token create --role server` on a server prints one",
    )?;
    let mut token = JoinToken::from_setting(token).context("--token")?;
    let mut throttle = LogThrottle::new();
    while token.ca_hash.is_empty() {
        match caravel_client::join::ca_hash(&servers, &token.secret).await {
            Ok(hash) => token.ca_hash = hash,
            Err(error) => wait_to_retry(error, &mut throttle).await?,
        }
    }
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
    let answer = loop {
        match join_server(&target, request.clone()).await {
            Ok(answer) => break answer,
            Err(error) => wait_to_retry(error, &mut throttle).await?,
        }
    };
    let cluster: [u8; 16] = answer
        .cluster
        .try_into()
        .map_err(|_| anyhow::anyhow!("the server's response has no cluster ID"))?;
    let cluster = u128::from_be_bytes(cluster);
    let place = Enrollment {
        cluster: format!("{cluster:032x}"),
        id: answer.id,
        founder: false,
        admitted: false,
        created_by: enrollment::creator(&config.etc_dir),
        peers: answer
            .peers
            .into_iter()
            .map(|peer| (peer.id, peer.address))
            .collect(),
        token: Some(token.id.clone()),
    };
    ensure!(
        !place.peers.is_empty(),
        "the server's response lists no peers"
    );
    let tls = PeerTls {
        ca: answer.ca_certificates,
        certificate: answer.certificate,
        key,
    };
    let joining = Identity {
        cluster,
        node: place.id,
        incarnation: 0,
    };
    transport.speak_as(joining, tls.clone());
    copy_keys(transport, &place.peers, &config.etc_dir.join("keys")).await?;
    enrollment::save_tls(&config.etc_dir, &tls)?;
    place.save(&config.etc_dir)?;
    // Create the directory last: while it is absent, a start requests a new ID instead of resuming an older join.
    let dir = config.data_dir.join("db");
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.with_context(|| format!("create {}", dir.display()))?;
    if let Some(settings) = answer.settings {
        let cache = Cache {
            values: settings.values.into_iter().collect(),
            given: config.settings.given.clone(),
        };
        cache.save(&dir)?;
    }
    tracing::info!(id = place.id, cluster = %place.cluster, "received a server ID from the cluster");
    Ok(())
}

/// Waits after a temporary `error`, and returns any other.
async fn wait_to_retry(error: JoinError, throttle: &mut LogThrottle) -> Result<()> {
    if !error.is_temporary() {
        return Err(error).context("join the cluster");
    }
    throttle.now_and_then(|| tracing::warn!("cannot join yet: {error}: {}", error.remedy()));
    sleep(RETRY).await;
    Ok(())
}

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
                // Fetch the retired keys now, since that server may be removed as soon as this one votes. A failure is
                // retried later.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_start_follows_from_disk_and_enrollment() {
        let place = |founder: bool, admitted: bool| Enrollment {
            cluster: String::new(),
            id: 2,
            founder,
            admitted,
            peers: Vec::new(),
            token: None,
            created_by: None,
        };
        let is = |disk, place, join| decide(disk, place, join).ok();
        assert_eq!(is(Disk::Empty, None, false), Some(Start::Found));
        assert_eq!(is(Disk::Empty, None, true), Some(Start::Ask));
        // It had its ID, and was interrupted before it had a store.
        let early = place(false, false);
        assert_eq!(
            is(Disk::Empty, Some(early.clone()), true),
            Some(Start::Join(early.clone()))
        );
        // Its data was moved away since.
        assert_eq!(is(Disk::Absent, Some(early), true), Some(Start::Ask));
        // A leftover `join` setting never makes a server abandon its store.
        let member = place(false, true);
        assert_eq!(
            is(Disk::Begun, Some(member.clone()), true),
            Some(Start::Return(Some(member.clone())))
        );
        // Wiped: refused, unless it is to join as a new one.
        assert_eq!(is(Disk::Empty, Some(member.clone()), false), None);
        assert_eq!(is(Disk::Empty, Some(member), true), Some(Start::Ask));
        assert_eq!(is(Disk::Empty, Some(place(true, true)), false), None);
    }

    #[tokio::test]
    async fn a_founder_whose_newest_entries_are_lost_shows_the_certificate_it_had() {
        let etc = tempfile::tempdir().unwrap();
        let store = Store::memory().await.unwrap();
        let place = Enrollment {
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
            ..place.clone()
        };
        let lost = credentials(etc.path(), &store, Some(&joined)).await;
        assert!(lost.is_err());
        let had = PeerTls {
            ca: "ca".into(),
            certificate: "certificate".into(),
            key: "key".into(),
        };
        enrollment::save_tls(etc.path(), &had).unwrap();
        let tls = credentials(etc.path(), &store, Some(&place)).await.unwrap();
        assert_eq!(tls.certificate, had.certificate);
        // It writes nothing before it has met the others.
        assert!(authority::local(&store).unwrap().is_none());

        // A server that creates a cluster ignores the certificate that an older cluster left.
        let tls = credentials(etc.path(), &store, None).await.unwrap();
        assert_ne!(tls.certificate, had.certificate);

        // The lost entries include a CA rotation.
        let stored = authority::local(&store).unwrap().unwrap();
        stored.replace(&stored.rotated().unwrap()).unwrap();
        let newer = authority::peer(&stored, 1).unwrap();
        enrollment::save_tls(etc.path(), &newer).unwrap();
        let tls = credentials(etc.path(), &store, Some(&place)).await.unwrap();
        assert_eq!(tls.certificate, newer.certificate);
    }

    #[tokio::test]
    async fn the_end_of_the_peer_listener_is_noticed() {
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
        drop(thread);
        assert!(
            tokio::time::timeout(super::Duration::from_secs(60), stopped)
                .await
                .is_ok()
        );
    }
}
