//! `caravel wireguard`: the process that encrypts pod traffic. It is a *resident* process, which
//! means that it outlives the node daemon. This file also has the node daemon's task that keeps the
//! process running.

use crate::cli::WireGuardArgs;
use anyhow::Context as _;
use caravel_agent::NodeConfig;
use caravel_bootstrap::resident::confinement::Confinement;
use caravel_bootstrap::resident::{OwnFiles, Resident};
use caravel_client::{Config, Credential};
use caravel_privileges::{Capability, Service};
use caravel_supervisor::Component;
use caravel_wireguard::{Implementation, PrivateKey};
use nix::sys::signal::Signal;
use std::sync::Arc;
use std::time::Duration;

/// The file names of the configuration and the key in the process's working directory.
const CONFIG: &str = "config.json";
const KEY: &str = "key";
/// The process's memory limit in bytes. Its buffers take at most 30 MiB, and each peer about 4 KiB.
const MEMORY_LIMIT: u64 = 512 << 20;
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the WireGuard process, which uses its own threads and no async runtime.
pub fn run(args: &WireGuardArgs) -> anyhow::Result<()> {
    // The kubeconfig is not read. Its path only locates the process's working directory.
    let files = OwnFiles(&args.kubeconfig);
    let [config_file, key_file] = [CONFIG, KEY].map(|name| args.kubeconfig.with_file_name(name));
    let read = |file| std::fs::read_to_string(file).with_context(|| format!("read {file:?}"));
    let config: caravel_wireguard::Config = serde_json::from_str(&read(&config_file)?)?;
    let key: PrivateKey = read(&key_file)?.parse()?;
    anyhow::ensure!(
        key.public() == config.key,
        "the node's WireGuard key has changed"
    );
    // Two processes cannot share WireGuard sessions, so the process that this one replaces must
    // exit first.
    if let Some(predecessor) = files.predecessor() {
        predecessor.end(Signal::SIGKILL, EXIT_TIMEOUT)?;
    }
    let (implementation, port) = (config.implementation, config.port);
    let service = caravel_wireguard::Service::open(config, key)
        .with_context(|| format!("start WireGuard on UDP port {port} (--wireguard-port)"))?;
    let kept_capability =
        (implementation == Implementation::Kernel).then_some(Capability::CAP_NET_ADMIN);
    // Enter the process's cgroup and drop root privileges.
    super::privileges::confine(
        Service::WireGuard,
        &args.confinement,
        Vec::new(),
        kept_capability,
    )?;
    tracing::info!(
        ?implementation,
        port,
        "pod traffic between nodes is encrypted"
    );
    service
        .run(&config_file, &files.status())
        .context("WireGuard")
}

/// Returns the daemon's task that keeps the WireGuard process running while its configuration file
/// exists. The process exits by itself when that file is removed.
pub fn component(config: &NodeConfig) -> Component {
    let config_file = config.network().wireguard_config_file();
    let resident = Resident {
        command: "wireguard",
        arguments: Box::new(Vec::new),
        program: config.program.clone(),
        run_dir: config.run_dir.clone(),
        // The process does not use the API. Its client configuration is a constant dummy, so that
        // the process is not replaced when the node's certificates change.
        client: Config {
            servers: vec!["https://127.0.0.1".to_owned()],
            ca: String::new(),
            credential: Credential::Anonymous,
            namespace: None,
        },
        confinement: Confinement {
            inputs: vec![
                (config.network().wireguard_key_file(), KEY),
                (config_file.clone(), CONFIG),
            ],
            ..Confinement::new(Service::WireGuard, &config.cgroup_parent, MEMORY_LIMIT)
        },
        reloads_ca: false,
        residents: config.residents.clone(),
        grace: EXIT_TIMEOUT,
    };
    let inputs = (Arc::new(resident), config_file);
    Component::restarting("wireguard", inputs, |(resident, config_file)| async move {
        let is_needed = || config_file.exists();
        // The daemon need not keep a replaced process running until the new one is ready.
        let has_taken_over = || true;
        resident.run(is_needed, has_taken_over).await
    })
}
