//! The daemon's start and end. The order of the steps is the order of the list in `run`.

use std::sync::Arc;

use anyhow::Context;
use caravel_exporter::Registry;
use caravel_images::{ImageStore, Registries};
use caravel_runtime::{Runtime, Shims, ShimsConfig};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::NodeConfig;
use crate::OfflineMode;
use crate::Pods;
use crate::context::NodeContext;
use crate::kept_logs::KeptLogs;
use crate::machine::Machine;
use crate::machine::health::{self, Health, Part};
use crate::machine::lease;
use crate::machine::network::{self, rules::Cluster};
use crate::machine::node;
use crate::machine::node_status;
use crate::machine::reload;
use crate::machine::rotation;
use crate::metrics::METRICS;
use crate::metrics::runtime::Measured;
use crate::pressure::eviction;
use crate::pressure::image_collection;
use crate::scraping::{self, Scraped};
use crate::server::{self, Certificates};
use crate::sources::api::{Api, Transport};
use crate::sources::bound::Bound;
use crate::sources::objects::ObjectCache;
use crate::sources::static_pods;
use crate::spawn::{Tasks, blocking};
use crate::status::events::{Events, Recorder};
use crate::{csi, devices, dra, image_peers, plugins};

/// Runs a node until `shutdown`. Its containers go on after that.
///
/// # Errors
/// What this machine lacks. An API server that cannot be reached is waited for.
pub async fn run(config: NodeConfig, shutdown: CancellationToken) -> anyhow::Result<()> {
    caravel_client::connect::install_crypto();
    for directory in ["/".as_ref(), config.kubelet_dir.as_path()] {
        if let Err(error) = caravel_runtime::share_mount(directory) {
            tracing::warn!(%error, directory = %directory.display(), "mounts do not propagate");
        }
    }
    let runtime = Shims::open(ShimsConfig {
        program: config.program.clone(),
        run: config.run_dir.clone(),
        data: config.data_dir.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
    })
    .await
    .context("open the container runtime")?;
    let limits = limit_all_pods(runtime.clone(), config.clone());
    tokio::select! {
        biased;
        never = limits => match never {},
        result = run_with(config, runtime, shutdown) => result,
    }
}

/// Keeps the cgroup of all pods at the node's allocatable resources, also when the machine is resized.
async fn limit_all_pods(runtime: Arc<Shims>, config: NodeConfig) -> std::convert::Infallible {
    // Lifts the limit of an earlier configuration. A machine without the pids controller has none.
    _ = runtime.limit_all_pods(&caravel_runtime::Resources {
        pids: Some(0),
        ..Default::default()
    });
    let reserved = &config.reserved;
    let mut applied = None;
    loop {
        let machine = Machine::read(&config.kubelet_dir);
        let mut allocatable = crate::container::qos::node(
            reserved.allocatable(&machine, &config.eviction).cpu_milli,
            reserved.memory_limit(&machine),
        );
        allocatable.pids = reserved.pid_limit(&machine);
        let mut warning = None;
        if applied.as_ref() != Some(&allocatable) {
            // Pods that already use more must not keep the node from starting.
            match runtime.limit_all_pods(&allocatable) {
                Ok(()) => applied = Some(allocatable),
                Err(error) => {
                    tracing::warn!(%error, "pods are not limited to the node's allocatable resources");
                    let message = format!(
                        "pods are not limited to the node's allocatable resources: {error}"
                    );
                    warning.replace(caravel_exporter::warnings::Warning::notice(
                        message,
                        "run `caravel check` on the node, which retries every minute",
                    ));
                }
            }
        }
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    }
}

/// As `run`, with a given runtime.
pub async fn run_with(
    config: NodeConfig,
    runtime: Arc<dyn Runtime>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let mut tasks = Tasks::default();

    // 1. What is on this machine.
    let images = open_images(&config).await?;
    let (events, mut queue) = Events::new();
    let imported = import_images(
        &mut tasks,
        &config,
        &images,
        events.clone(),
        shutdown.clone(),
    );

    // 2. The cluster.
    let api = tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        api = Api::connect(config.client.clone(), Transport::Multiplexed) => api,
    };
    let (changed, nodes_changed) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (services, services_writer) = network::store::<Service>();
    let (slices, slices_writer) = network::store::<EndpointSlice>();
    let (nodes, nodes_writer) = network::store::<Node>();
    let (known_sender, services_known) = watch::channel(false);
    let (opened, network) = watch::channel(None);
    let machine = Machine::read(&config.kubelet_dir);
    let transitions = caravel_cri::events::Feed::default();
    let context = Arc::new(NodeContext {
        machine,
        runtime: Arc::new(Measured(runtime, transitions.clone())),
        image_peers: image_peers::ImagePeers::new(
            &config.name,
            &config.client,
            config.embedded_registry,
            &images,
            &nodes,
        ),
        images,
        verified_images: Default::default(),
        imported,
        api: api.clone(),
        events,
        objects: ObjectCache::default(),
        pods: match &config.offline {
            OfflineMode::Active(pods) => pods.clone(),
            OfflineMode::Disabled | OfflineMode::Standby(_) => Pods::default(),
        },
        kept_logs: caravel_host::blocking(|| {
            KeptLogs::open(&config.data_dir, &config.pod_logs, config.log_retention)
        }),
        network,
        network_facts: Default::default(),
        cni: caravel_cni::Attachments::open(
            config.cni.plugins.clone(),
            config.data_dir.join(caravel_cni::DIRECTORY),
        ),
        services: services.clone(),
        services_known,
        standalone: watch::Sender::default(),
        rules_changed: changed.clone(),
        policy_feed: Default::default(),
        policies: watch::Sender::default(),
        demands: watch::Sender::default(),
        health: watch::Sender::new(Health::starting()),
        reported_health: watch::Sender::default(),
        annotations: watch::Sender::default(),
        heartbeat: Default::default(),
        exclusive_claims: Default::default(),
        start_failed: Notify::new(),
        csi: csi::Csi::open(&config.data_dir)?,
        devices: devices::Devices::open(&config.data_dir)?,
        dra: dra::Dra::open(&config.data_dir)?,
        shutdown: shutdown.clone(),
        config,
    });

    let address = context.config.node_ip;
    if !rotation::covers(&context.config.serving_cert, address) {
        let problem = format!(
            "the serving certificate is not valid for {address}, and no server has issued a new one yet"
        );
        health::report(&context.health, Part::Certificate, Some(problem));
    }

    let checking = crate::machine::runtime_check::start(context.clone()).await;
    tasks.start(
        shutdown
            .clone()
            .run_until_cancelled_owned(checking)
            .map(drop),
    );

    // Before any server is needed: `crictl` is most useful when none responds.
    let collector = Arc::new(image_collection::Collector::default());
    let cri = crate::cri::serve(context.clone(), transitions, collector.clone()).boxed();
    tasks.start(shutdown.clone().run_until_cancelled_owned(cri).map(drop));

    if let Some(cni) = Box::pin(network::cni::start(context.clone())).await {
        tasks.start(shutdown.clone().run_until_cancelled_owned(cni).map(drop));
    }

    // 3. Register the Node: only static pods can do without it.
    let (wanted, statics) = watch::channel(Default::default());
    let (listed, mirrors) = watch::channel(None);
    let configured = configured_node(&context);
    tasks.start(static_pods::sources::follow(
        context.clone(),
        configured.clone(),
        wanted,
    ));
    tasks.start(crate::machine::shutdown::drain_on_request(context.clone()));
    let mut bound = Bound::open(
        context.clone(),
        nodes.clone(),
        configured,
        statics.clone(),
        listed,
    )
    .await
    .context("read what the container runtime has")?;
    let uplink = network::uplink::Uplink::observe(&context, None).await;
    let Some(registered) = Box::pin(bound.register(&uplink, &opened)).await else {
        return Ok(());
    };
    if !context.is_offline() {
        tracing::info!(node = context.config.name, "node registered");
    }

    // 4. Everything that runs until the end.
    let changes = network::rules::ClusterChanges::default();
    tasks.start(network::follow(
        api.clone(),
        services_writer,
        changes.services.clone(),
        vec![changed.clone()],
        Some(known_sender),
        shutdown.clone(),
    ));
    tasks.start(network::follow(
        api.clone(),
        slices_writer,
        changes.slices.clone(),
        vec![changed.clone()],
        None,
        shutdown.clone(),
    ));
    tasks.start(network::follow(
        api.clone(),
        nodes_writer,
        changes.nodes.clone(),
        vec![changed.clone(), nodes_changed.clone()],
        None,
        shutdown.clone(),
    ));
    let (ranges, ranges_writer) = network::store();
    let ranges_changed = Arc::new(Notify::new());
    let annotated = context.clone();
    let setting = image_peers::setting::follow(
        context.image_peers.clone(),
        ranges.clone(),
        ranges_changed.clone(),
        move |value| annotated.annotate(caravel_net::node::EMBEDDED_REGISTRY, value),
    );
    let setting = shutdown.clone().run_until_cancelled_owned(setting);
    tasks.start(setting.map(drop));
    let (ranges_known, service_cidrs_known) = watch::channel(false);
    tasks.start(network::follow(
        api.clone(),
        ranges_writer,
        Arc::default(),
        vec![ranges_changed, changed.clone(), nodes_changed.clone()],
        Some(ranges_known),
        shutdown.clone(),
    ));
    let recording = (context.clone(), shutdown.clone());
    tasks.start(async move {
        let (context, shutdown) = recording;
        let mut recorder = Recorder::default();
        loop {
            let told = tokio::select! {
                () = shutdown.cancelled() => return,
                told = queue.recv() => told,
            };
            let Some(told) = told else { return };
            if context.is_offline() {
                continue;
            }
            recorder
                .record(&context.api, &context.config.name, told)
                .await;
        }
    });
    let following = context.clone();
    tasks.start(async move {
        if !following.config.cni.network_policy {
            return following.policy_feed.assume_no_policies();
        }
        let follow = following.policy_feed.follow(&following.api);
        following.shutdown.run_until_cancelled(follow).await;
    });
    tasks.start(network::policies::keep(context.clone(), slices.clone()));
    let link_sources = network::links::Sources {
        nodes: nodes.clone(),
        service_cidrs: ranges.clone(),
        service_cidrs_known,
        changed: nodes_changed,
    };
    let announced = watch::Sender::default();
    let cluster = Cluster {
        announced: announced.clone(),
        services,
        slices: slices.clone(),
        ranges,
        nodes: nodes.clone(),
        changes,
        changed,
    };
    tasks.start(network::readiness::start(context.clone(), &registered));
    tasks.start(network::rules::keep(context.clone(), cluster));
    tasks.start(network::links::keep(
        context.clone(),
        link_sources,
        opened,
        uplink,
    ));
    tasks.start(image_collection::keep(context.clone(), collector.clone()));
    let scraped = Arc::new(Scraped::new(&context.config.name, &context.config.run_dir));

    let logs_api = (!context.is_offline()).then(|| api.clone());
    for work in [
        context.kept_logs.clone().maintain(logs_api).boxed(),
        network::standalone::keep_saved(context.clone()).boxed(),
        plugins::registry::keep(context.clone()).boxed(),
        devices::plugin::keep(context.clone()).boxed(),
        devices::pod_resources::serve(context.clone()).boxed(),
    ] {
        tasks.start(shutdown.clone().run_until_cancelled_owned(work).map(drop));
    }

    // 5. Everything that needs a real server. Without one, another node may have taken over a load balancer's address.
    if !context.is_offline() {
        let renewer = lease::Renewer {
            node: context.config.name.clone(),
            client: context.config.client.clone(),
            period: context.config.lease_renew,
            heartbeat: context.heartbeat.clone(),
        };
        tasks.start(
            renewer
                .start(shutdown.clone())
                .context("start the Lease's thread")?,
        );
        tasks.start(node::report(
            context.clone(),
            registered.clone(),
            nodes.clone(),
        ));
        tasks.start(network::announcements::keep(
            context.clone(),
            announced,
            nodes.clone(),
            slices,
        ));
        tasks.start(scraping::keep(context.clone(), scraped.clone()));
        tasks.start(scraping::watch(context.clone(), scraped.clone()));
        tasks.start(static_pods::mirror::keep(
            context.clone(),
            nodes.clone(),
            statics,
            mirrors,
        ));
        for work in [
            crate::machine::annotations::keep(context.clone(), nodes.clone()).boxed(),
            csi::node_info::keep(context.clone(), nodes.clone()).boxed(),
            dra::driver::delete_orphaned_slices(context.clone()).boxed(),
        ] {
            tasks.start(shutdown.clone().run_until_cancelled_owned(work).map(drop));
        }
    }

    // 6. The API's pods last.
    tasks.start(eviction::keep(
        context.clone(),
        collector,
        registered.clone(),
    ));
    tasks.start(bound.run());

    // 7. The node's own server, here: if it cannot listen the daemon ends and says so.
    let certificates = Certificates {
        cert: &context.config.serving_cert,
        key: &context.config.serving_key,
        client_ca: &context.config.client_ca,
    };
    let registry = Registry::new();
    registry.register(server::running::Running(context.pods.clone()))?;
    server::running::register_identity(&registry, &context.config.name)?;
    server::running::register_certificates(&registry, &context.config)?;
    METRICS.register(&registry)?;
    image_peers::metrics::METRICS.register(&registry)?;
    let mut state = server::State::new(
        server::Introspection::of(&context.config),
        context.pods.clone(),
        context.runtime.clone(),
        Arc::new(api),
        registry,
        scraped,
        server::NodePaths {
            disk: context.config.kubelet_dir.clone(),
            volumes: context.config.data_dir.join("volumes"),
            data: context.config.data_dir.clone(),
            cgroup_parent: context.config.cgroup_parent.clone(),
        },
    );
    state.image_peers = Some(context.image_peers.clone());
    state.log_search = Some(server::LogSearch::new(context.kept_logs.clone()));
    let served = server::serve(context.config.listen, certificates, state, shutdown.clone()).await;
    shutdown.cancel();
    tasks.ended().await;
    served
}

/// The Node as far as this machine knows it without a server.
fn configured_node(context: &NodeContext) -> Node {
    let mut node = Node::default();
    node.metadata.name = Some(context.config.name.clone());
    node.metadata.labels = Some(node_status::labels(&context.config));
    node.status = Some(node_status::status(
        &context.config,
        &context.machine,
        &[],
        &Health::starting(),
        &node,
        caravel_api::time::now(),
    ));
    node
}

async fn open_images(config: &NodeConfig) -> anyhow::Result<ImageStore> {
    let registries = Registries::load(&config.registries)?;
    let data_dir = config.data_dir.clone();
    let settings = config.image_settings.clone();
    let is_sharing = config.embedded_registry;
    let open = move || {
        let images = ImageStore::of_node(&data_dir, registries, settings)?;
        // Before any archive is imported.
        if is_sharing {
            image_peers::store_setting(&images, true);
        }
        Ok::<_, caravel_images::StoreError>(images)
    };
    blocking(open).await.context("open the image store")
}

/// Beside the start: a large archive must not hold it up. Only pods whose image is not there yet wait until all is done.
fn import_images(
    tasks: &mut Tasks,
    config: &NodeConfig,
    images: &ImageStore,
    events: Events,
    shutdown: CancellationToken,
) -> watch::Receiver<bool> {
    let (done, imported) = watch::channel(false);
    let mut directories = config.image_dirs.clone();
    directories.insert(0, config.data_dir.join("images"));
    let name = config.name.clone();
    let invalid = move |message| events.warn_node(&name, "InvalidRegistries", message);
    let follow = reload::follow(
        images.clone(),
        config.registries.clone(),
        directories,
        done,
        invalid,
    );
    tasks.start(async move {
        shutdown
            .run_until_cancelled(caravel_host::offload(follow))
            .await;
    });
    imported
}
