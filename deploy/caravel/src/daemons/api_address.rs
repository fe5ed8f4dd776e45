//! `--api-address`: makes this server a *candidate* for the API's virtual IP while it is in contact
//! with the Raft quorum. One candidate at a time holds the address.
//!
//! Each candidate also announces its cluster's *generation*, a number that rises when the cluster
//! is restored or reset. A server that still runs the cluster as it was before has an older
//! generation, and must give up the address.

use caravel_network::announce::{Announcements, Delivery, announce};
use caravel_network::links::Links;
use caravel_server::settings::RestartNeeded;
use caravel_server::{QuorumContact, ServerConfig};
use caravel_supervisor::{Component, supervise};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How long a server stays a candidate after its last contact with the quorum. A leader election
/// must not move the address, but a failure must move it within three seconds.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1600);
const TICK: Duration = Duration::from_millis(50);

/// Runs a server until `shutdown`, and announces the API's virtual IP if one is configured.
/// Re-executes the process if the server asks for a restart after it has joined a cluster.
pub async fn run_server(config: ServerConfig, shutdown: CancellationToken) -> anyhow::Result<()> {
    match Box::pin(run_with_address(config, shutdown.clone())).await {
        Err(error) if error.is::<RestartNeeded>() && !shutdown.is_cancelled() => {
            let mut args = std::env::args_os();
            let failure = std::process::Command::new(caravel_lab::daemon::program()?)
                .arg0(args.next().unwrap_or_default())
                .args(args)
                .exec();
            Err(anyhow::Error::new(failure).context(RestartNeeded))
        }
        result => result,
    }
}

async fn run_with_address(config: ServerConfig, shutdown: CancellationToken) -> anyhow::Result<()> {
    let Some(address) = config.cluster.api_address else {
        return caravel_server::run(config, shutdown).await;
    };
    let links = Links::open()?.interfaces().await?;
    anyhow::ensure!(
        !links.iter().any(|link| link.addresses.contains(&address)),
        "api-address {address} is already configured on an interface of this machine: choose an unused address"
    );
    if !links.iter().any(|link| link.is_neighbour_of(address)) {
        let message = format!(
            "api-address {address} is on no network segment of this machine, which therefore cannot hold it"
        );
        // Show a warning and its remedy to administrators until the process restarts.
        caravel_exporter::warnings::Warning::notice(
            message,
            "choose an unused address of the servers' network",
        )
        .until_restart();
    }
    let stop = shutdown.child_token();
    let candidate = Candidate {
        name: format!("server {}", config.name),
        address,
        contact: config.quorum_contact.subscribe(),
        max_contact_age: CONTACT_TIMEOUT.max(Duration::from_millis(
            config.cluster.election_timeout.saturating_mul(4),
        )),
        stop: stop.clone(),
    };
    // The supervisor restarts this task if it fails, and lets it release the address at shutdown.
    let component = Component::restarting("api-address", candidate, Candidate::run).graceful();
    let statuses = config.components.clone();
    let server = async {
        let _stop = stop.clone().drop_guard();
        caravel_server::run(config, shutdown).await
    };
    let (served, announced) =
        tokio::join!(server, supervise(vec![component], &statuses, stop.clone()));
    served.and(announced.map_err(Into::into))
}

#[derive(Clone)]
struct Candidate {
    name: String,
    address: IpAddr,
    contact: watch::Receiver<Option<QuorumContact>>,
    /// The age at which the last contact with the quorum expires.
    max_contact_age: Duration,
    stop: CancellationToken,
}

impl Candidate {
    async fn run(self) -> anyhow::Result<()> {
        let Self {
            name,
            address,
            contact,
            max_contact_age,
            stop,
        } = self;
        // `announce` elects a holder for each address in `wanted`, and publishes in `owned` the
        // addresses that this server has won.
        let (wanted, owned) = (
            watch::Sender::<Announcements>::default(),
            watch::Sender::<BTreeSet<IpAddr>>::default(),
        );
        let update_candidacy = async {
            let mut holds = false;
            loop {
                let last = *contact.borrow();
                // `began` is the start of the last successful quorum read. `allowance` is the extra
                // time that such a read needs if the latency between the servers is high.
                let has_contact = last.is_some_and(|last| {
                    last.began.elapsed() < max_contact_age + last.allowance * 2
                });
                // `None`: announce the address only on a link whose subnet contains it.
                let addresses = has_contact.then_some((address, None)).into_iter().collect();
                let new = Announcements {
                    addresses,
                    generation: last.map(|last| last.generation),
                    ..Announcements::default()
                };
                wanted.send_if_modified(|current| {
                    let is_changed = *current != new;
                    *current = new;
                    is_changed
                });
                // Log when this server gains or loses the address.
                let holds_now = !owned.borrow().is_empty();
                if holds != holds_now {
                    holds = holds_now;
                    tracing::info!(%address, holds, "the API's address has moved");
                }
                tokio::time::sleep(TICK).await;
            }
        };
        tokio::select! {
            () = update_candidacy => Ok(()),
            ended = announce(&name, Delivery::Local, wanted.subscribe(), &owned, stop.cancelled()) => Ok(ended?),
        }
    }
}
