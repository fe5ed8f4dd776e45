//! `caravel dns`: the node's DNS server. It is a *resident* process, which means that it outlives
//! the node daemon. This file also has the node daemon's task that keeps the DNS process running.
//!
//! A new process (the *successor*) replaces the old one (the *predecessor*) in three steps, so that
//! no query is lost:
//!
//! - The successor loads the cluster's Services and starts to listen.
//! - The firewall rules, which redirect the pods' port 53, are pointed at the successor's port.
//! - The predecessor exits.
//!
//! This also works for a predecessor of release 0.3.0, which listens on port 53 itself.
//!
//! The two sides communicate through files in the run directory. `dns.pid` has the PID of the
//! newest process, and `dns.old` that of its predecessor. The DNS process (`run`, `publish`) writes
//! its ports to `dns.status`, and the node daemon (`component`, `supervise`) reads that file.

use crate::cli::DnsArgs;
use anyhow::Context as _;
use caravel_agent::NodeConfig;
use caravel_bootstrap::resident::confinement::Confinement;
use caravel_bootstrap::resident::{OwnFiles, Resident};
use caravel_client::{Config, Kubeconfig, connect};
use caravel_dns::{DnsConfig, Nameservers, Status};
use caravel_exporter::warnings::Warning;
use caravel_lab::process::Process;
use caravel_net::node::DNS_PORT;
use caravel_network::services::DnsPorts;
use caravel_privileges::Service;
use caravel_supervisor::Component;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The most problems that are reported for the ConfigMap, and again for resolv.conf.
const MAX_PROBLEMS: usize = 10;
/// The name of the copy of the node's resolv.conf in the process's working directory.
const RESOLV_CONF: &str = "resolv.conf";

/// The content of the file `dns.status` in the run directory. A DNS process writes it once it
/// listens.
#[derive(Debug, Serialize, Deserialize)]
struct Serving {
    pid: u32,
    port: u16,
    metrics_port: u16,
    /// The problems in the DNS configuration, each as a message and its remedy.
    problems: Vec<(String, String)>,
}

pub async fn run(args: DnsArgs) -> anyhow::Result<()> {
    let text = caravel_yaml::read_file(&args.kubeconfig)
        .with_context(|| format!("read {}", args.kubeconfig.display()))?;
    let config = Kubeconfig::parse(&text)?.config();
    // `OwnFiles` derives the paths of `dns.old` and `dns.status` from the path of the kubeconfig.
    let predecessor = OwnFiles(&args.kubeconfig).predecessor();
    let dns = DnsConfig {
        listen: args.listen.clone(),
        metrics: args.metrics,
        domain: args.domain.clone(),
        nameservers: (args.resolv_conf.clone()).map_or_else(
            || Nameservers::Fixed(args.upstream.clone()),
            Nameservers::ResolvConf,
        ),
        source: caravel_endpoints::Source {
            socket: args.kubeconfig.with_file_name(caravel_endpoints::SOCKET),
            // The connection is not tested here: the server may be down right now, and the watch
            // retries.
            client: connect::multiplexed_client(&config, &config.servers[0])?,
        },
        has_predecessor: predecessor.is_some(),
    };
    let status = watch::Sender::default();
    tokio::select! {
        result = Box::pin(caravel_dns::run(dns, &status, caravel_bootstrap::signals::terminated())) => Ok(result?),
        result = publish(&args, status.subscribe()) => result,
    }
}

/// Keeps `dns.status` current.
async fn publish(args: &DnsArgs, mut status: watch::Receiver<Status>) -> anyhow::Result<()> {
    let file = OwnFiles(&args.kubeconfig).status();
    let pid = std::process::id();
    loop {
        status.changed().await?;
        let current = status.borrow_and_update().clone();
        let predecessor = OwnFiles(&args.kubeconfig).predecessor();
        // Write the file only while listening, because the daemon takes the file as proof of that.
        // A predecessor must not overwrite its successor's status.
        let is_predecessor = predecessor.is_some_and(|old| old.pid.unsigned_abs() == pid);
        if !current.is_listening || is_predecessor {
            continue;
        }
        let (namespace, name) = caravel_dns::CONFIG_MAP;
        let in_settings = current
            .invalid_settings
            .iter()
            .take(MAX_PROBLEMS)
            .map(|problem| {
                (
                    format!(
                        "cluster DNS ignores a part of the ConfigMap {namespace}/{name}: {problem}"
                    ),
                    format!("kubectl --namespace {namespace} edit configmap {name}"),
                )
            });
        let in_resolv_conf = current
            .ignored_nameservers
            .iter()
            .take(MAX_PROBLEMS)
            .map(|line| {
                (
                    format!("cluster DNS cannot use {line:?}"),
                    "correct that line of the node's resolv.conf".to_owned(),
                )
            });
        let serving = Serving {
            pid,
            port: args.listen.first().map_or(0, SocketAddr::port),
            metrics_port: args.metrics.map_or(0, |address| address.port()),
            problems: in_settings.chain(in_resolv_conf).collect(),
        };
        let written =
            caravel_host::files::replace_unflushed(&file, serde_json::to_vec(&serving)?, 0o644);
        if let Err(error) = written {
            tracing::warn!(%error, file = %file.display(), "the DNS server's status is not written");
        }
    }
}

fn read_serving(status_file: &Path) -> Option<Serving> {
    serde_json::from_slice(&std::fs::read(status_file).ok()?).ok()
}

/// The process that wrote `dns.status`, with the file's content.
#[derive(Clone, Copy)]
enum StatusWriter<'a> {
    /// The file is missing or unreadable.
    Nobody,
    Newest(&'a Serving),
    Older(&'a Serving),
}

/// Whether the newest DNS process wrote `serving`.
fn is_newest(status_file: &Path, serving: &Serving) -> bool {
    Process::load(&status_file.with_extension("pid"))
        .is_some_and(|newest| newest.pid.unsigned_abs() == serving.pid)
}

/// Returns the ports that the firewall rules must route to: the predecessor's ports until the
/// successor listens, and then `wanted`.
fn serving_ports(
    wanted: DnsPorts,
    predecessor_pid: Option<u32>,
    writer: StatusWriter<'_>,
) -> DnsPorts {
    let Some(predecessor_pid) = predecessor_pid else {
        return wanted;
    };
    match writer {
        // The successor already listens.
        StatusWriter::Newest(_) => wanted,
        // Only the predecessor listens, on the ports in its status.
        StatusWriter::Older(serving) if serving.pid == predecessor_pid => DnsPorts {
            dns: serving.port,
            metrics: serving.metrics_port,
        },
        // The predecessor has written no status, so it is of release 0.3.0, and listens on port 53.
        StatusWriter::Older(_) | StatusWriter::Nobody => DnsPorts {
            dns: DNS_PORT,
            ..wanted
        },
    }
}

/// Keeps the DNS server running. The process outlives the daemon.
pub fn component(config: &NodeConfig, client: Config, memory_limit: u64) -> Component {
    let residents = config.residents.clone();
    let wanted = *residents.dns_ports.borrow();
    let address = |port| SocketAddr::new(config.cluster_dns, port);
    let arguments = vec![
        format!("--listen={}", address(wanted.dns)),
        format!("--metrics={}", address(wanted.metrics)),
        format!("--domain={}", config.cluster_domain),
        format!("--resolv-conf={RESOLV_CONF}"),
    ];
    let resident = Resident {
        command: "dns",
        arguments: Box::new(move || arguments.clone()),
        program: config.program.clone(),
        run_dir: config.run_dir.clone(),
        client,
        confinement: Confinement {
            inputs: vec![(config.resolv_conf.clone(), RESOLV_CONF)],
            ..Confinement::new(Service::Dns, &config.cgroup_parent, memory_limit)
        },
        reloads_ca: false,
        grace: Duration::from_secs(5),
        residents,
    };
    let is_enabled = config.cni.dns;
    Component::restarting("dns", Arc::new(resident), move |resident| {
        supervise(resident, wanted, is_enabled)
    })
}

/// Runs the node daemon's side of the replacement. `Resident::run` keeps the DNS process running,
/// and stops its predecessor once `has_taken_over` returns true.
async fn supervise(
    resident: Arc<Resident>,
    wanted: DnsPorts,
    is_enabled: bool,
) -> std::convert::Infallible {
    if !is_enabled {
        resident.terminate();
        // This starts no process, and never returns.
        let is_needed = || false;
        let has_taken_over = || true;
        resident.run(is_needed, has_taken_over).await;
    }
    let residents = &resident.residents;
    let file = resident.run_dir.join("dns.status");
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    // `Resident::run` calls this periodically. It also turns the process's problems into warnings.
    let has_taken_over = move || {
        let serving = read_serving(&file);
        let writer = match &serving {
            None => StatusWriter::Nobody,
            Some(serving) if is_newest(&file, serving) => StatusWriter::Newest(serving),
            Some(serving) => StatusWriter::Older(serving),
        };
        let predecessor = Process::load(&file.with_extension("old"));
        let ports = serving_ports(
            wanted,
            predecessor.map(|old| old.pid.unsigned_abs()),
            writer,
        );
        // Tell the task that writes the firewall rules which ports to route to.
        residents.dns_ports.send_if_modified(|published| {
            let has_changed = *published != ports;
            *published = ports;
            has_changed
        });
        let StatusWriter::Newest(serving) = writer else {
            return false;
        };
        if serving.problems != problems {
            problems.clone_from(&serving.problems);
            warnings.clear();
            warnings.extend(
                problems
                    .iter()
                    .map(|(message, remedy)| Warning::problem(message, remedy)),
            );
        }
        // The successor listens. It has taken over once the applied firewall rules route to it.
        *residents.translated_to.borrow() == Some(wanted)
    };
    let is_needed = || true;
    resident.run(is_needed, has_taken_over).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_rules_route_to_the_process_that_listens() {
        let wanted = DnsPorts {
            dns: 7000,
            metrics: 7001,
        };
        let serving = Serving {
            pid: 5,
            port: 6453,
            metrics_port: 6454,
            problems: Vec::new(),
        };
        for (case, predecessor_pid, writer, expected_port) in [
            ("a first start", None, StatusWriter::Nobody, 7000),
            ("an upgrade from 0.3.0", Some(4), StatusWriter::Nobody, 53),
            (
                "an upgrade from 0.3.0, with a stale status from before a rollback",
                Some(4),
                StatusWriter::Older(&serving),
                53,
            ),
            ("a new port", Some(5), StatusWriter::Older(&serving), 6453),
            (
                "the successor listens",
                Some(4),
                StatusWriter::Newest(&serving),
                7000,
            ),
        ] {
            assert_eq!(
                serving_ports(wanted, predecessor_pid, writer).dns,
                expected_port,
                "{case}"
            );
        }
    }
}
