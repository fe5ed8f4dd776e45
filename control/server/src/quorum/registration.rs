//! Registers a starting server with the cluster's other servers. Afterwards the server is a Raft
//! voter at its current address, and has an up-to-date entry on the *roster*, the datastore's
//! record of every server.

use super::log_throttle::LogThrottle;
use anyhow::{Context, Result, bail, ensure};
use caravel_peers::discovery::Discovery;
use caravel_peers::{GrpcTransport, Member, RosterError, roster};
use caravel_rpc::peer::v1::AdmitRequest;
use caravel_store::{CommitError, Store, Target};
use std::time::Duration;
use tokio::time::sleep;

const RETRY: Duration = Duration::from_secs(1);

/// The cluster will never accept this server under its present ID.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster does not admit this server: {0}. To join as a new server, move the data directory away, and start with --join URL --token TOKEN"
)]
pub(super) struct Refused(String);

/// Registers this server, and waits for as long as there is no quorum. Meanwhile it searches for
/// members whose addresses have changed.
///
/// `me` is this server's roster entry. `peers` are the IDs and addresses of the servers that were
/// members when this server joined, and `join` is the `--join` setting.
pub(super) async fn run(
    store: &Store,
    transport: &GrpcTransport,
    me: &Member,
    peers: &[(u64, String)],
    join: &[String],
) -> Result<()> {
    let host = |url: &String| Some(url.parse::<http::Uri>().ok()?.host()?.to_owned());
    let discovery = Discovery {
        store,
        transport,
        own_address: &me.peer_address,
        hosts: join.iter().filter_map(host).collect(),
    };
    tokio::select! {
        result = register(store, transport, me, peers) => result,
        never = discovery.run() => match never {},
    }
}

async fn register(
    store: &Store,
    transport: &GrpcTransport,
    me: &Member,
    peers: &[(u64, String)],
) -> Result<()> {
    loop {
        become_voter(store, transport, me, peers).await?;
        wait_for_majority(store, transport).await?;
        match roster::write(store, me).await {
            Ok(()) if is_voter(store, me) => return Ok(()),
            // A new leader has discarded the uncommitted log entry with this server's address.
            // Retry.
            Ok(()) => {}
            // The quorum or the leader was lost meanwhile.
            Err(error @ (RosterError::NoQuorum(_) | RosterError::Busy)) => {
                tracing::warn!(%error, "this server cannot be registered yet");
            }
            Err(RosterError::Commit(error)) if !matches!(error, CommitError::TooLarge(_)) => {
                tracing::warn!(%error, "this server cannot be registered yet");
                sleep(RETRY).await;
            }
            // This server was removed, or its ID is bound to another data directory.
            Err(error @ (RosterError::Removed(_) | RosterError::OtherDisk(_))) => {
                bail!(Refused(error.to_string()))
            }
            Err(error) => return Err(error).context("register this server"),
        }
    }
}

/// Whether the latest Raft membership lists this server as a voter at its current address. That
/// membership may not be committed yet.
fn is_voter(store: &Store, me: &Member) -> bool {
    let members = store.members().list();
    members
        .iter()
        .any(|member| member.id == me.id && member.voter && member.address == me.peer_address)
}

/// Requests admission until this server is a voter.
async fn become_voter(
    store: &Store,
    transport: &GrpcTransport,
    me: &Member,
    peers: &[(u64, String)],
) -> Result<()> {
    let mut throttle = LogThrottle::new();
    loop {
        if is_voter(store, me) {
            return Ok(());
        }
        ensure!(store.status().healthy, "the store has stopped");
        if store.status().leads {
            // This server is the leader, so it updates its own address. The update can fail while
            // other servers update their addresses.
            if let Err(error) = store.members().add(me.id, &me.peer_address).await {
                throttle.log_if_due(
                    || tracing::warn!(%error, "this server's new address is not stored yet"),
                );
                sleep(RETRY).await;
            }
            continue;
        }
        for target in targets(store, peers, me.id) {
            let request = AdmitRequest {
                id: me.id,
                incarnation: me.incarnation,
                name: me.name.clone(),
                peer_address: me.peer_address.clone(),
                api_url: me.api_url.clone(),
                supports: me.supports,
            };
            match transport.admit(&target, request).await {
                Ok(response) if response.voter => break,
                Ok(_) => {
                    tracing::info!("joined as a learner: catching up");
                    break;
                }
                // The other server rejects this server's certificate, cluster ID or membership.
                Err(status) if caravel_peers::refuses(&status) => {
                    bail!(Refused(status.message().to_owned()))
                }
                Err(status) => throttle.log_if_due(|| {
                    tracing::warn!(server = target.id, address = %target.address, reason = %status.message(), "not admitted yet: check that the other servers run, and that the peer port is open in both directions. If their addresses have changed, list the new ones in `join`")
                }),
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// The servers to request admission from: the members that this replica knows, and then `peers`.
fn targets(store: &Store, peers: &[(u64, String)], me: u64) -> Vec<Target> {
    let known = store.members().list();
    let members = known
        .into_iter()
        .map(|member| (member.id, member.address))
        .chain(peers.iter().cloned())
        .filter(|(id, _)| *id != me);
    let mut targets: Vec<Target> = Vec::new();
    for (id, address) in members {
        if !targets.iter().any(|target| target.id == id) {
            targets.push(Target { id, address });
        }
    }
    targets
}

/// Waits until a majority confirms that this replica is current.
async fn wait_for_majority(store: &Store, transport: &GrpcTransport) -> Result<()> {
    let mut throttle = LogThrottle::new();
    let removed = transport.removed();
    while store.fresh_snapshot().await.is_err() {
        ensure!(
            !*removed.borrow(),
            Refused("it was removed from the cluster".to_owned())
        );
        let status = store.status();
        ensure!(status.healthy, "the store has stopped");
        throttle.log_if_due(|| {
            tracing::warn!(
                voters = ?status.voters,
                leader = ?status.leader,
                "waiting for a majority of the servers: start the others, and open the peer port to them. If their addresses have \
                 changed, list the new ones in `join`. If another one was reset or \
                 restored, move this one's data directory away and join again: --join alone does not change its cluster. If all others are permanently lost, stop this \
                 one and run `caravel server --cluster-reset`"
            );
        });
    }
    Ok(())
}
