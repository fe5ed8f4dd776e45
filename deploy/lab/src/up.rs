//! `lab up`: creates a lab and waits until its cluster is ready. Each step prints its progress on
//! standard error.
//!
//! A *lab* is a test cluster on one machine. Each of its *hosts* is a set of namespaces that
//! simulates a server, a node or a router. The namespaces are *pinned*, which means kept alive by
//! bind mounts. The lab's `Record` is its saved description, `lab.json`, and its `Layout` gives the
//! paths of its files.
//!
//! [`up`] is the entry point. It calls `resume` for a lab that already exists, and otherwise
//! `build`:
//!
//! 1. `allocate` chooses the subnets and the API's port, saves the record, and creates the bridges.
//! 2. `build` creates each host, and writes its configuration.
//! 3. `start` starts the servers and then the nodes, and waits for them. `resume` repeats only
//!    this.

use crate::down;
use crate::faults::disk;
use crate::hosts::features::{Families, Features};
use crate::hosts::{cgroups, daemon, host, images};
use crate::layout::Layout;
use crate::network::cni::{self, Cni};
use crate::network::{links, nat, subnet};
use crate::record::{self, Host, Record};
use anyhow::Context as _;
use caravel_auth::certificate;
use caravel_auth::join::{self, SECRET_NAMESPACE, Scope};
use caravel_client::Api;
use caravel_client::{Kubeconfig, connect};
use caravel_net::node::is_ready;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, PostParams};
use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
/// The lock file under which one lab at a time allocates its subnets and port.
const LOCK: &str = "/var/lock/caravel-lab";
/// The timeout for a server's start. The first server generates the cluster's keys, which is slow
/// on a busy machine.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);
const NODE_TIMEOUT: Duration = Duration::from_secs(120);
/// The lifetime of a server's join token.
const TOKEN_SECONDS: u64 = 3600;

#[derive(Clone, Debug)]
pub struct UpOptions {
    pub servers: usize,
    pub nodes: usize,
    /// The number of simulated /24 networks.
    pub segments: usize,
    /// Whether each node is behind a NAT router of its own.
    pub nat: bool,
    /// Cluster options that are set by flags of their own, such as the IP families.
    pub features: Features,
    /// The CNI plugin that replaces the built-in pod network, if any.
    pub cni: Option<Cni>,
    /// Whether the hosts can reach networks outside this machine, through masquerading.
    pub masquerade: bool,
    /// Image archives, or directories of them, that every node has from the start.
    pub images: Vec<PathBuf>,
    /// If set, each server and node gets a disk of its own with this size in bytes.
    pub disk_size: Option<u64>,
    /// Extra lines for every server's config.yaml.
    pub server_config: Vec<String>,
    /// Extra lines for every node's config.yaml.
    pub node_config: Vec<String>,
}

impl UpOptions {
    /// Returns the extra lines for a host's config.yaml: the user's, and those that `--cni` and
    /// `--nat` imply. Behind NAT, pods need WireGuard.
    fn config_lines(&self, record: &Record, host: &Host) -> Vec<String> {
        let is_server = host.role == record::Role::Server;
        let server = self.server_config.iter().filter(|_| is_server);
        let node = self.node_config.iter().filter(|_| record.runs_node(host));
        let mut lines = Vec::from_iter(server.chain(node).cloned());
        if self.cni.is_some() && record.runs_node(host) {
            lines.push("pod-network: cni".to_owned());
        }
        if self.nat && is_server && !lines.iter().any(|line| line.starts_with("pod-encryption")) {
            lines.push("pod-encryption: wireguard".to_owned());
        }
        lines
    }

    /// Returns the CNI plugin of `--cni`. Without that flag, a configuration line such as
    /// `pod-network: cni` gives `Cni::None`, which means that the user will install a plugin.
    fn plugin(&self) -> Option<Cni> {
        let mut lines = self.server_config.iter().chain(&self.node_config);
        let selects_cni = lines.any(|line| cni::is_selected_by(line));
        self.cni.or(selects_cni.then_some(Cni::None))
    }
}

/// Fails if the existing lab lacks a requested configuration line. A lab keeps its configuration,
/// so the line would have no effect.
fn check_config_unchanged(
    layout: &Layout,
    record: &Record,
    options: &UpOptions,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        options.disk_size.is_none() || options.disk_size == record.disk_size,
        "the lab in {dir} was created without this --disk-size; remove it first with `caravel lab down --dir {dir}`",
        dir = layout.dir().display()
    );
    for host in &record.hosts {
        let mut wanted = options.features.lines(record, host.role);
        wanted.extend(options.config_lines(record, host));
        let path = layout.host_file(&host.name, "/etc/caravel/config.yaml");
        let text = path
            .and_then(|path| std::fs::read_to_string(path).ok())
            .unwrap_or_default();
        if let Some(line) = wanted.iter().find(|line| !text.contains(line.trim())) {
            anyhow::bail!(
                "the lab in {dir} was created without `{line}`; remove it first with `caravel lab down --dir {dir}`",
                dir = layout.dir().display()
            );
        }
    }
    Ok(())
}

pub async fn up(layout: &Layout, options: &UpOptions) -> anyhow::Result<()> {
    check(options)?;
    if layout.record().exists() {
        let record = Record::load(layout)?;
        let pinned = record
            .hosts
            .iter()
            .all(|host| layout.namespace_file(&host.name, "mnt").exists());
        let has_same_topology = record.servers().count() == options.servers
            && record.nodes().count() == options.nodes
            && record.subnets().count() == options.segments
            && record.has_nat() == options.nat;
        if pinned && has_same_topology {
            check_config_unchanged(layout, &record, options)?;
            return resume(layout, &record, options.plugin()).await;
        }
        anyhow::ensure!(
            !pinned,
            "there is another lab in {} already, with --servers {} --nodes {} --segments {}{}; remove it with `caravel lab down --dir {}`",
            layout.dir().display(),
            record.servers().count(),
            record.nodes().count(),
            record.subnets().count(),
            if record.has_nat() { " --nat" } else { "" },
            layout.dir().display()
        );
        // The record exists but the namespaces do not, as after a reboot or a failed `up`. The lab
        // is rebuilt below.
    }
    let progress = Progress::begin();
    match build(layout, options, &progress).await {
        Ok(record) => {
            progress.done(&format!(
                "ready: {} {}, {} nodes, API on https://127.0.0.1:{}",
                options.servers,
                if options.servers == 1 {
                    "server"
                } else {
                    "servers"
                },
                options.nodes,
                record.port
            ));
            Ok(())
        }
        Err(error) => {
            progress.say("failed; the hosts are left as they are: inspect them with `lab exec`, read their logs, and remove them with `lab down`");
            Err(error)
        }
    }
}

fn check(options: &UpOptions) -> anyhow::Result<()> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "a lab creates network namespaces and mounts: run it as root"
    );
    anyhow::ensure!(
        [1, 3, 5].contains(&options.servers),
        "--servers {}: use 1, 3 or 5 servers; an even number tolerates no more failures than one server fewer",
        options.servers
    );
    anyhow::ensure!((1..=50).contains(&options.nodes), "--nodes must be 1 to 50");
    anyhow::ensure!(
        (1..=4).contains(&options.segments),
        "--segments must be 1 to 4"
    );
    anyhow::ensure!(
        options
            .disk_size
            .is_none_or(|size| disk::SIZES.contains(&size)),
        "--disk-size must be 256Mi to 64Gi"
    );
    if options.cni == Some(Cni::Bridge) {
        anyhow::ensure!(
            options.segments == 1,
            "--cni bridge has no overlay, so it needs --segments 1"
        );
        cni::check()?;
    }
    for path in &options.images {
        anyhow::ensure!(path.exists(), "--images: {} does not exist", path.display());
    }
    Ok(())
}

async fn build(
    layout: &Layout,
    options: &UpOptions,
    progress: &Progress,
) -> anyhow::Result<Record> {
    // Remove what an earlier lab in this directory left after a crash of the machine or of `lab
    // up`.
    down::remove_all(layout)?;
    for dir in ["hosts", "logs", "pids"] {
        fs::create_dir_all(layout.dir().join(dir))
            .with_context(|| format!("make {}", layout.dir().join(dir).display()))?;
    }
    fs::set_permissions(layout.dir(), fs::Permissions::from_mode(0o700))?;
    progress.say("network");
    let record = allocate(layout, options)?;
    progress.say("hosts");
    host::create_pins(layout)?;
    for lab_host in &record.hosts {
        if let Some(bytes) = record.disk_size
            && lab_host.role != record::Role::Router
        {
            disk::create(layout, lab_host, bytes)
                .with_context(|| format!("create the disk of {}", lab_host.name))?;
        }
        host::create(layout, &record, lab_host)
            .with_context(|| format!("create the host {}", lab_host.name))?;
        let extra = options.config_lines(&record, lab_host);
        daemon::configure(layout, &record, lab_host, options.features, &extra)?;
        if options.cni == Some(Cni::Bridge) {
            cni::configure(layout, lab_host)?;
        }
    }
    // Starts the lab's load balancer for the API servers, and its DNS server.
    daemon::start_balancer(layout)?;
    images::distribute(layout, &record, &options.images)?;
    start(layout, &record, options.plugin(), progress).await?;
    Ok(record)
}

/// Starts the stopped hosts of an existing lab, and waits until it is ready.
async fn resume(layout: &Layout, record: &Record, plugin: Option<Cni>) -> anyhow::Result<()> {
    let progress = Progress::begin();
    daemon::start_balancer(layout)?;
    start(layout, record, plugin, &progress).await?;
    progress.done("ready (the lab already existed)");
    Ok(())
}

/// Starts the daemons that are not running, and waits until the servers and nodes are up.
async fn start(
    layout: &Layout,
    record: &Record,
    plugin: Option<Cni>,
    progress: &Progress,
) -> anyhow::Result<()> {
    let first = record.servers().next().context("the lab has no server")?;
    // An existing cluster needs a quorum, so all its servers start at once. A new cluster starts
    // with only its first server.
    let cluster_exists = layout.kubeconfig().exists();
    let starting_at_once = if cluster_exists {
        record.servers().count()
    } else {
        1
    };
    for server in record.servers().take(starting_at_once) {
        progress.say(&format!("starting {}", server.name));
        daemon::start(layout, server)?;
    }
    let client = wait_for_server(layout, record, first, progress).await?;
    // In a new cluster, the other servers join one at a time, each with a token of its own.
    for server in record.servers().skip(1) {
        if daemon::running(layout, server).is_none() {
            if !has_token(layout, server) {
                daemon::give_token(layout, &server.name, &server_token(layout).await?)?;
            }
            progress.say(&format!("starting {}", server.name));
            daemon::start(layout, server)?;
        }
        wait_for_server(layout, record, server, progress).await?;
    }
    for node in record.nodes() {
        if !has_token(layout, node) {
            daemon::give_token(layout, &node.name, &join_token(layout, record)?)?;
        }
        progress.say(&format!("starting {}", node.name));
        daemon::start(layout, node)?;
    }
    let has_range = |node: &Node| caravel_net::node::pod_ranges(node).is_some();
    // Without a plugin no node becomes Ready, so wait only until each node has its pod range.
    let is_up = if plugin == Some(Cni::None) {
        has_range
    } else {
        is_ready
    };
    let nodes = wait_for_nodes(layout, record, &client, is_up, progress).await?;
    if plugin == Some(Cni::Bridge) {
        cni::connect(layout, record, &nodes)?;
    }
    Ok(())
}

/// Chooses the subnets and the port, and creates the bridges. It holds `LOCK` until the bridges
/// exist, so that the next lab sees the subnets as taken.
fn allocate(layout: &Layout, options: &UpOptions) -> anyhow::Result<Record> {
    let _ = fs::create_dir_all("/var/lock");
    let lock = fs::File::create(LOCK).with_context(|| format!("open {LOCK}"))?;
    let _lock = nix::fcntl::Flock::lock(lock, nix::fcntl::FlockArg::LockExclusive)
        .map_err(|(_, e)| e)
        .context("wait for another `lab up`")?;
    let (routes, addresses) = links::in_use()?;
    let seed = u32::from_str_radix(layout.id(), 16).unwrap_or_default();
    let (mut taken, mut subnets) = (subnet::taken(&routes, &addresses), Vec::new());
    for _ in 0..options.segments {
        let chosen = subnet::choose(&taken, seed)
            .context("no /24 of 10.200.0.0/13 is free on this machine")?;
        subnets.push(chosen);
        taken.push(chosen);
    }
    let config_has_ipv6 = options.server_config.iter().any(|line| line.contains("::"));
    // Let the kernel choose a free port. The lab's load balancer binds it later.
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .and_then(|l| l.local_addr())
        .context("find a free port")?
        .port();
    let forwarding_was_off =
        options.masquerade && fs::read_to_string(FORWARDING).is_ok_and(|v| v.trim() == "0");
    let hosts = record::hosts(&subnets, options.servers, options.nodes);
    let record = Record {
        id: layout.id().to_owned(),
        subnet: subnets[0],
        further_subnets: subnets[1..].to_vec(),
        has_ipv6: config_has_ipv6 || options.features.families != Families::Ipv4,
        port,
        masquerade: options.masquerade,
        forwarding_was_off,
        disk_size: options.disk_size,
        hosts: if options.nat {
            nat::put_behind_routers(hosts)
        } else {
            hosts
        },
    };
    record.save(layout)?;
    cgroups::create(&layout.cgroup())?;
    links::create_bridge(layout, &record)?;
    if forwarding_was_off {
        fs::write(FORWARDING, "1").context("let this machine forward packets for the lab")?;
    }
    Ok(record)
}

fn has_token(layout: &Layout, host: &Host) -> bool {
    layout
        .host_file(&host.name, daemon::TOKEN_FILE)
        .is_some_and(|file| file.exists())
}

/// Waits until `server` is ready, writes the lab's kubeconfig, and returns a client for that
/// server.
async fn wait_for_server(
    layout: &Layout,
    record: &Record,
    server: &Host,
    progress: &Progress,
) -> anyhow::Result<kube::Client> {
    let server_kubeconfig = layout
        .host_file(&server.name, "/etc/caravel/kubeconfig.yaml")
        .context("the kubeconfig")?;
    let end = Instant::now() + SERVER_TIMEOUT;
    let mut why = "it has not written its kubeconfig".to_owned();
    loop {
        if daemon::running(layout, server).is_none() {
            anyhow::bail!(
                "{} has exited; {}",
                server.name,
                daemon::show_tail(&layout.log(&server.name))
            );
        }
        anyhow::ensure!(
            Instant::now() < end,
            "{} is not ready after {} s: {why}; {}",
            server.name,
            SERVER_TIMEOUT.as_secs(),
            daemon::show_tail(&layout.log(&server.name))
        );
        if let Ok(text) = fs::read_to_string(&server_kubeconfig) {
            let kubeconfig = Kubeconfig::parse(&text)?;
            // Check this server directly. The lab's kubeconfig names the load balancer instead.
            let direct = kubeconfig
                .clone()
                .at(&format!("https://{}:6443", server.address));
            match ready(&direct).await {
                Ok(client) => {
                    let kubeconfig = kubeconfig.at(&format!("https://127.0.0.1:{}", record.port));
                    write_private(&layout.kubeconfig(), &kubeconfig.to_yaml()?)?;
                    return Ok(client);
                }
                Err(error) => why = error.to_string(),
            }
        }
        progress.tick();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Creates a join token for an additional server, through the API of the running cluster.
async fn server_token(layout: &Layout) -> anyhow::Result<String> {
    let text = fs::read_to_string(layout.kubeconfig())?;
    let kubeconfig = Kubeconfig::parse(&text)?;
    let hash = certificate::hash_of_first(&kubeconfig.ca).context("the kubeconfig has no CA")?;
    let expires = caravel_host::clock::machine()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        + TOKEN_SECONDS;
    let (token, stored) = join::create(&hash, Scope::Server, Some(expires), "a lab's server");
    let client = connect::connect(&kubeconfig.config()).await?;
    Api::namespaced(client, SECRET_NAMESPACE)
        .create(&PostParams::default(), &stored.to_secret()?)
        .await
        .context("store a join token")?;
    Ok(token.to_string())
}

/// Reads the nodes' join token, which the first server created.
fn join_token(layout: &Layout, record: &Record) -> anyhow::Result<String> {
    let server = record.servers().next().context("the lab has no server")?;
    let file = layout
        .host_file(&server.name, "/etc/caravel/node-token")
        .context("the join token")?;
    fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))
}

async fn ready(kubeconfig: &Kubeconfig) -> anyhow::Result<kube::Client> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let request = http::Request::get("/readyz").body(Vec::new())?;
    tokio::time::timeout(Duration::from_secs(5), client.request_text(request))
        .await
        .context("/readyz does not respond")??;
    Ok(client)
}

async fn wait_for_nodes(
    layout: &Layout,
    record: &Record,
    client: &kube::Client,
    is_up: fn(&Node) -> bool,
    progress: &Progress,
) -> anyhow::Result<Vec<Node>> {
    let nodes: Api<Node> = Api::all(client.clone());
    let end = Instant::now() + NODE_TIMEOUT;
    loop {
        let seen = nodes
            .list(&ListParams::default())
            .await
            .map(|l| l.items)
            .unwrap_or_default();
        // These are the hosts whose Node is missing or not yet up. `workers` are all hosts that run
        // pods, which can include servers.
        let waiting: Vec<&Host> = record
            .workers()
            .filter(|host| {
                !seen
                    .iter()
                    .any(|n| n.metadata.name.as_ref() == Some(&host.name) && is_up(n))
            })
            .collect();
        let Some(first) = waiting.first() else {
            return Ok(seen);
        };
        for host in &waiting {
            anyhow::ensure!(
                daemon::running(layout, host).is_some(),
                "{} has exited; {}",
                host.name,
                daemon::show_tail(&layout.log(&host.name))
            );
        }
        anyhow::ensure!(
            Instant::now() < end,
            "{} is not Ready after {} s; {}",
            first.name,
            NODE_TIMEOUT.as_secs(),
            daemon::show_tail(&layout.log(&first.name))
        );
        progress.tick();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn write_private(path: &std::path::Path, text: &str) -> anyhow::Result<()> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let mut file = fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .with_context(|| format!("write {}", path.display()))?;
    Ok(file.write_all(text.as_bytes())?)
}

/// Prints one line for each step, with the time since the start.
struct Progress {
    begun: Instant,
    last_tick: std::cell::Cell<Option<Instant>>,
}

impl Progress {
    fn begin() -> Self {
        Self {
            begun: Instant::now(),
            last_tick: std::cell::Cell::new(None),
        }
    }

    fn say(&self, what: &str) {
        if self.last_tick.take().is_some() {
            let _ = writeln!(std::io::stderr());
        }
        let _ = writeln!(
            std::io::stderr(),
            "[{:5.1} s] {what}",
            self.begun.elapsed().as_secs_f32()
        );
    }

    /// Prints a dot every second during a wait.
    fn tick(&self) {
        let now = Instant::now();
        match self.last_tick.get() {
            Some(last) if now.duration_since(last) < Duration::from_secs(1) => return,
            Some(_) => {
                let _ = write!(std::io::stderr(), ".");
            }
            None => {
                let _ = write!(std::io::stderr(), "          waiting ");
            }
        }
        self.last_tick.set(Some(now));
    }

    fn done(&self, what: &str) {
        self.say(what);
    }
}
