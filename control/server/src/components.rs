//! Lists a server's *components*: the named loops that the supervisor runs. The list has two parts,
//! [`in_memory`] and [`with_io`]. The simulated cluster of the tests runs only [`in_memory`].
//!
//! - `essential`: if it fails, the server exits. A loop that reads API objects is never essential,
//!   because one bad object could stop every server.
//! - `restarting`: if it fails, it is restarted. Its arguments are a name, its inputs, and the
//!   function that runs on them.
//! - `while_leader`: like `restarting`, but it runs only on the Raft leader, and gets the leader's
//!   term as `epoch`.
//!
//! A `graceful` component gets time to finish at shutdown. A `finite` one may return without being
//! restarted.

use crate::authority::ca_follower::CaReloader;
use crate::authority::renewal::PeerCertificate;
use crate::backups;
use crate::config::settings::drift;
use crate::control_loops::controllers::Controllers;
use crate::control_loops::manifests;
use crate::datastore::datastore_quota::QuotaMonitor;
use crate::datastore::rotation;
use crate::quorum::{self, Quorum};
use crate::quorum::{contact, level, trial};
use crate::start::assembly::Assembly;
use crate::start::kubeconfig::{self, AdminKubeconfig};
use anyhow::{Context as _, Result};
use caravel_apiserver::ApiServer;
use caravel_controllers::Executor;
use caravel_controllers::autoscaling::{self, runner::AutoscalerController};
use caravel_node_api::NodeFeed;
use caravel_supervisor::{Component, Failure, Statuses, supervise};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// The components that need only the store, the API server, and its dialer for connections to
/// nodes. `server` holds the server's parts, which are built but not yet started.
pub(crate) fn in_memory(
    server: &Assembly,
    executor: Arc<impl Executor + autoscaling::Api>,
) -> Result<Vec<Component>> {
    let Assembly {
        api,
        config,
        gathering,
        ..
    } = server;
    let store = api.store();
    let quota = QuotaMonitor::new(api.clone(), config, &server.registry)?;
    Ok(vec![
        Component::essential("raft", quorum::until_store_fails(store.clone())),
        Component::while_leader(
            "controllers",
            store.leadership(),
            Controllers {
                store: store.clone(),
                executor: executor.clone(),
                settings: server.controller_settings.clone(),
                authority: server.authority.clone(),
            },
            Controllers::run,
        ),
        Component::while_leader(
            "scheduler",
            store.leadership(),
            caravel_scheduler::Runner {
                store: store.clone(),
                executor: executor.clone(),
                config: config.scheduler.clone(),
                metrics: server.scheduler_metrics.clone(),
            },
            caravel_scheduler::Runner::run,
        ),
        Component::while_leader(
            "autoscaler",
            store.leadership(),
            AutoscalerController {
                store: store.clone(),
                executor: executor.clone(),
                api: executor.clone(),
                tuning: config.cluster.autoscaler(),
                // The component "metrics-gathering" owns the history of the autoscaler's decisions,
                // and signals changes in load.
                timelines: gathering.timelines(),
                signals: gathering.signals(),
            },
            AutoscalerController::run,
        ),
        // Scrapes the nodes' metrics.
        Component::while_leader(
            "metrics-gathering",
            store.leadership(),
            (gathering.clone(), executor.clone(), api.dialer().clone()),
            |(gathering, executor, dialer), epoch| gathering.run(executor, dialer, epoch),
        ),
        Component::while_leader(
            "acme",
            store.leadership(),
            (store.clone(), executor, config.acme.clone()),
            |(store, executor, config), epoch| caravel_acme::run(store, executor, config, epoch),
        ),
        Component::while_leader(
            "volume-operations",
            store.leadership(),
            api.clone(),
            crate::control_loops::volumes::run,
        ),
        Component::restarting(
            "datastore-quota",
            Arc::new(Mutex::new(quota)),
            |quota| async move { quota.lock().await.run().await },
        ),
        Component::restarting("api-housekeeping", api.clone(), ApiServer::run_housekeeping),
        // Streams Services, EndpointSlices and Nodes to all nodes.
        Component::restarting(
            "node-feed-publisher",
            server.node_feed.clone(),
            NodeFeed::run,
        ),
    ])
}

/// The components that need sockets, files or the connections between servers.
pub(crate) fn with_io(
    server: &Assembly,
    quorum: &Quorum,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    kubeconfig: AdminKubeconfig,
    stop: &CancellationToken,
) -> Vec<Component> {
    let Assembly {
        api,
        config,
        authority,
        ..
    } = server;
    let Quorum {
        store, membership, ..
    } = quorum;
    let peer_certificate = PeerCertificate {
        store: store.clone(),
        transport: quorum.transport(),
        port: quorum.port(),
        etc: config.etc_dir.clone(),
    };
    let settings = drift::SettingsWatcher::new(store.clone(), config.clone());
    let manifests_dir = config
        .manifests_dir
        .clone()
        .unwrap_or_else(|| config.data_dir.join("manifests"));
    let mut list = vec![
        Component::essential("membership", quorum::until_removed(quorum.transport())),
        Component::essential("peer-listener", quorum.until_listener_stops()),
        Component::essential("api", serve_api(api.clone(), listener, tls, stop.clone())).graceful(),
        Component::restarting("api-services", api.clone(), ApiServer::check_api_services),
        Component::restarting("oidc", api.clone(), ApiServer::refresh_oidc).finite(),
        Component::restarting(
            "backups",
            (api.clone(), backups::Schedule::new(config)),
            |(api, schedule)| backups::follow(api, schedule),
        ),
        Component::restarting(
            "manifests",
            (api.clone(), config.name.clone(), manifests_dir),
            |(api, server, dir)| manifests::follow(api, server, dir),
        ),
        Component::restarting(
            "kubeconfig",
            (
                Arc::new(Mutex::new(kubeconfig)),
                store.clone(),
                authority.clone(),
            ),
            |(written, store, authority)| kubeconfig::follow(written, store, authority),
        ),
        Component::restarting("clocks", peer_certificate.clone(), |peer| {
            peer.clocks().follow()
        }),
        Component::restarting(
            "certificates",
            CaReloader {
                api: api.clone(),
                authority: authority.clone(),
                peer: peer_certificate,
                // The warnings about nodes whose certificate renewal was refused.
                refusals: server.refusals.clone(),
                node_token: config.node_token_path(),
            },
            CaReloader::run,
        ),
        Component::restarting(
            "cluster-settings",
            (Arc::new(Mutex::new(settings)), stop.clone()),
            |(settings, stop)| async move { settings.lock().await.run(stop).await },
        )
        .graceful(),
        Component::restarting("encryption-keys", membership.clone(), rotation::follow),
        Component::restarting(
            "retired-keys",
            membership.clone(),
            |membership| async move {
                caravel_peers::retired_keys::follow(membership.store(), membership.transport())
                    .await;
            },
        ),
        // Raises the version of the Raft log's formats once every server supports a newer one.
        Component::restarting("raft-level", membership.clone(), level::follow),
    ];
    // A server may hold the API's virtual IP only while it is in contact with a quorum.
    if config.cluster.api_address.is_some() {
        list.push(Component::restarting(
            "quorum-contact",
            (store.clone(), config.quorum_contact.clone()),
            |(store, contact)| contact::follow(store, contact),
        ));
    }
    // During an upgrade, a new binary first runs on trial, and must show that it works before it
    // permanently replaces the old binary.
    if caravel_upgrade::trial::Trial::current().is_some() {
        let progress = [
            (
                "a controller",
                server.controller_settings.metrics.progress.clone(),
            ),
            ("the scheduler", server.scheduler_metrics.progress.clone()),
        ];
        let trial = trial::run(membership.clone(), progress, config.components.clone());
        list.push(Component::essential("upgrade-trial", trial));
    }
    list
}

async fn serve_api(
    api: Arc<ApiServer>,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    stop: CancellationToken,
) -> Result<()> {
    api.serve(listener, tls, stop)
        .await
        .context("serve the API")
}

/// Runs the components until `stop`, or until an essential component exits.
pub(crate) async fn run(
    list: Vec<Component>,
    statuses: &Statuses,
    stop: CancellationToken,
) -> Result<()> {
    let result = supervise(list, statuses, stop).await;
    result.map_err(|stopped| match stopped.failure {
        // A component's own error is written for the operator, so it is not prefixed with the
        // component's name.
        Failure::Error(error) => anyhow::Error::from_boxed(error),
        _ => stopped.into(),
    })
}
