//! Decides which privileges each daemon keeps, and drops all other privileges before the process
//! starts a thread (ADR 45).

use crate::cli::{Command, ConfinementArgs, ServerArgs};
use anyhow::Context as _;
use caravel_bootstrap::resident::OwnFiles;
use caravel_net::external::INGRESS_PORTS;
use caravel_privileges::{Capability, Service, sockets};
use caravel_runtime::Resources;
use caravel_runtime::cgroup::Hierarchy;
use socket2::Type;
use std::net::SocketAddr;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// The CPU shares that `kubepods` gets for each allocatable CPU.
const SHARES_PER_CPU: u64 = 1024;

/// Drops the privileges that `command` does not need. The node daemon keeps all privileges, even
/// when it runs within `caravel up`, because it can give a container only privileges that it has
/// itself.
pub fn drop_unneeded(command: &Command) -> anyhow::Result<()> {
    let tcp = |address: &SocketAddr| (*address, Type::STREAM);
    match command {
        Command::Server(args) => {
            if let Err(error) = caravel_privileges::restrict(&server_capabilities(args)) {
                tracing::warn!(%error, "the server keeps privileges that it does not need");
            }
            Ok(())
        }
        Command::Dns(args) => {
            let udp = args.listen.iter().map(|address| (*address, Type::DGRAM));
            let listeners = args.listen.iter().chain(&args.metrics).map(tcp).chain(udp);
            confine(Service::Dns, &args.confinement, listeners.collect(), None)
        }
        Command::Balancer(args) => confine(
            Service::Balancer,
            &args.confinement,
            args.listen.iter().map(tcp).collect(),
            None,
        ),
        Command::Ingress(args) => {
            if OwnFiles(&args.kubeconfig).predecessor().is_some() {
                // This proxy is replacing an older process. When the old listeners close, this
                // sysctl moves their queued connections to the new listeners (Linux 5.14 and
                // later).
                _ = std::fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1");
            }
            let listeners = INGRESS_PORTS.map(|port| tcp(&(args.listen, port.number).into()));
            confine(Service::Ingress, &args.confinement, listeners.into(), None)
        }
        _ => Ok(()),
    }
}

fn server_capabilities(args: &ServerArgs) -> Vec<Capability> {
    // The server's kubeconfig, backups and audit log may be in any user's directory.
    let mut keep = vec![Capability::CAP_DAC_OVERRIDE, Capability::CAP_FOWNER];
    if args.write_kubeconfig_group.is_some() {
        keep.push(Capability::CAP_CHOWN);
    }
    keep.extend(capability_to_bind([args.https_listen_port, args.peer_port]));
    let data_dir = &args.server_data_dir;
    // The API's virtual IP (`--api-address`) needs network capabilities. A server can inherit that
    // setting from its cluster, so one that has not joined yet keeps them just in case. It restarts
    // once it has the cluster's settings.
    let may_inherit = caravel_server::settings::cached_api_address(data_dir).is_some()
        || (!args.join.is_empty() && caravel_server::is_first_join(data_dir, &args.etc_dir));
    if args.cluster.api_address().is_some() || may_inherit {
        keep.extend([Capability::CAP_NET_ADMIN, Capability::CAP_NET_RAW]);
    }
    keep
}

/// Returns the capability that binding `ports` needs, if any. Port 0 lets the kernel choose, and
/// needs none.
fn capability_to_bind(ports: impl IntoIterator<Item = u16>) -> Option<Capability> {
    let is_privileged = |port| (1..FIRST_UNPRIVILEGED_PORT).contains(&port);
    ports
        .into_iter()
        .any(is_privileged)
        .then_some(Capability::CAP_NET_BIND_SERVICE)
}

/// Confines a helper process of the node, such as the DNS server. The process enters its cgroup,
/// creates the sockets for `listeners`, and switches to an unprivileged user.
pub(super) fn confine(
    service: Service,
    args: &ConfinementArgs,
    listeners: Vec<(SocketAddr, Type)>,
    also_keep: Option<Capability>,
) -> anyhow::Result<()> {
    raise_open_files();
    // Without a cgroup argument, this process was started by a node daemon of an earlier release.
    // It must stay root, because only root can read that daemon's files.
    let Some(cgroup) = &args.cgroup else {
        return Ok(());
    };
    if let Err(error) = enter_cgroup(cgroup, args.memory_limit) {
        tracing::warn!(?service, %error, "the cgroup's limits are not all in force");
    }
    // This process has inherited the node daemon's low OOM score. With that score, the kernel would
    // kill pods before this process.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "0") {
        tracing::warn!(?service, %error, "cannot set the OOM score");
    }
    for (address, kind) in &listeners {
        sockets::reserve(*address, *kind)
            .with_context(|| format!("create a socket for {address}"))?;
    }
    let keep = capability_to_bind(listeners.iter().map(|(address, _)| address.port()));
    let keep = Vec::from_iter(keep.into_iter().chain(also_keep));
    let user = service.user();
    if user.is_none() {
        tracing::warn!(
            ?service,
            "no unprivileged user is available, so only capabilities are dropped"
        );
    }
    caravel_privileges::confine(user, &keep).context("drop privileges")
}

fn enter_cgroup(cgroup: &str, memory_limit: Option<i64>) -> std::io::Result<()> {
    let hierarchy = Hierarchy::detect();
    hierarchy.create_leaf(cgroup)?;
    let limit_result = hierarchy.limit(
        cgroup,
        &Resources {
            memory_limit,
            ..Resources::default()
        },
    );
    // Together, the node's helper processes get the same CPU weight as all pods.
    let cpu_shares = Some(caravel_host::cores() as u64 * SHARES_PER_CPU);
    let helpers_cgroup = cgroup.rsplit_once('/').map_or(cgroup, |(parent, _)| parent);
    let weight_result = hierarchy.limit(
        helpers_cgroup,
        &Resources {
            cpu_shares,
            ..Resources::default()
        },
    );
    hierarchy
        .attach(cgroup, std::process::id())
        .and(limit_result)
        .and(weight_result)
}

/// Raises the soft limit of open files. A proxy needs two descriptors for each connection, and a
/// shell's usual limit is 1,024.
fn raise_open_files() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[test]
    fn a_server_keeps_network_capabilities_only_for_flags_that_need_them() {
        for (flag, expected) in [
            ("--https-listen-port=6443", "[]"),
            ("--https-listen-port=443", "[CAP_NET_BIND_SERVICE]"),
            ("--api-address=192.0.2.9", "[CAP_NET_ADMIN, CAP_NET_RAW]"),
        ] {
            let Command::Server(args) =
                crate::cli::Cli::parse_from(["caravel", "server", flag]).command
            else {
                unreachable!()
            };
            // Skip the two capabilities that a server always keeps.
            assert_eq!(format!("{:?}", &server_capabilities(&args)[2..]), expected);
        }
    }
}
