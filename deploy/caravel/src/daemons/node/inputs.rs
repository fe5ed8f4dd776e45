//! Reads and validates a node's start-up inputs, and changes nothing. A node that has joined has a
//! stored *identity*: its name, its certificates and the servers' URLs. Such a node no longer needs
//! the hostname, `--server` or the token.

use crate::cli::{NodeArgs, NodeSettings};
use crate::daemons::join_token;
use crate::daemons::server::host_name;
use anyhow::Context as _;
use caravel_agent::{ImageThresholds, Sysctls, SystemReserved, preflight, rotation};
use caravel_auth::join::JoinToken;
use caravel_bootstrap::address::{detect, own_address};
use caravel_bootstrap::joining::{self, Identity};
use caravel_client::describe;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

pub const KUBELET_DIR: &str = "/var/lib/kubelet";

pub struct Inputs {
    pub name: String,
    pub address: IpAddr,
    /// The URL of a server. The node's address is detected as the source address of the route to
    /// that server.
    pub server_url: Option<String>,
}

pub async fn read(settings: &NodeSettings, servers: &[String]) -> anyhow::Result<Inputs> {
    let name = name(settings)?;
    caravel_host::blocking(|| validate(settings))?;
    let server_url = match servers.first() {
        Some(url) => Some(url.clone()),
        None => identity(settings)?.as_ref().and_then(stored_server_url),
    };
    let towards = || server_url.as_deref().and_then(resolve_url);
    let address = match settings.node_ip.first() {
        Some(address) => *address,
        None => detect(settings.node_interface.as_deref(), towards).await?,
    };
    Ok(Inputs {
        name,
        address,
        server_url,
    })
}

pub fn identity(settings: &NodeSettings) -> anyhow::Result<Option<Identity>> {
    joining::stored(&joining::directory(&settings.node_data_dir))
}

pub fn name(settings: &NodeSettings) -> anyhow::Result<String> {
    let Some(identity) = identity(settings)? else {
        let name = settings.node_name.clone().map_or_else(host_name, Ok)?;
        joining::check_name(&name)?;
        return Ok(name);
    };
    if let Some(given) = &settings.node_name {
        anyhow::ensure!(
            *given == identity.node,
            "this machine joined as node {:?}, not {given:?}; remove node-name, or remove {} and join again",
            identity.node,
            joining::identity_file(&settings.node_data_dir).display()
        );
    }
    Ok(identity.node)
}

/// Reads the join token. A node that has already joined needs the token only if its certificate is
/// refused, so it may start without a valid token.
pub fn token(args: &NodeArgs) -> anyhow::Result<Option<JoinToken>> {
    let text = join_token::read(args.token.as_deref(), args.token_file.as_deref());
    let token = text.and_then(|text| match text.as_deref() {
        Some(text) => Ok(Some(JoinToken::from_setting(text)?)),
        None => Ok(None),
    });
    if identity(&args.settings)?.is_some() {
        return Ok(token.unwrap_or_else(|error| {
            tracing::info!(
                "this node has joined, and starts without its token: {}",
                describe(&error)
            );
            None
        }));
    }
    let token = token?;
    anyhow::ensure!(
        token.is_some() && !args.server.is_empty(),
        "this node has not joined yet: pass --server=https://ADDRESS:6443, and the --token that `caravel token create` prints on a server"
    );
    caravel_client::join::check_servers(&args.server)?;
    Ok(token)
}

/// Validates the settings, so that a node that cannot run fails before it joins.
fn validate(settings: &NodeSettings) -> anyhow::Result<()> {
    for (flag, given) in [
        ("node-ip", &settings.node_ip),
        ("node-external-ip", &settings.node_external_ip),
    ] {
        anyhow::ensure!(
            given.len() < 2 || matches!(given[..], [a, b] if a.is_ipv4() != b.is_ipv4()),
            "--{flag}: expected one address, or one IPv4 and one IPv6 address"
        );
    }
    image_thresholds(settings)?;
    sysctls(settings)?;
    settings.images.settings()?;
    settings.dns.ports(settings.balancer_port)?;
    settings.cni.check()?;
    let eviction = settings.eviction.clone().into_policy()?;
    preflight::check_reservation(&reserved(settings), &eviction, KUBELET_DIR.as_ref())?;
    caravel_images::Registries::load_or_last_valid(&settings.registries, &settings.node_data_dir)?;
    // This fails if a state file in the data directory is unreadable or damaged.
    Ok(preflight::check_records(&settings.node_data_dir)?)
}

pub fn reserved(settings: &NodeSettings) -> SystemReserved {
    let system = SystemReserved::new(&settings.system_reserved);
    system.plus(SystemReserved::new(&settings.kube_reserved))
}

pub fn image_thresholds(settings: &NodeSettings) -> anyhow::Result<ImageThresholds> {
    let high = settings.image_gc_high_threshold;
    let low = settings.image_gc_low_threshold;
    anyhow::ensure!(
        low < high,
        "--image-gc-low-threshold {low} must be below --image-gc-high-threshold {high}"
    );
    Ok(ImageThresholds { high, low })
}

pub fn sysctls(settings: &NodeSettings) -> anyhow::Result<Sysctls> {
    Sysctls::allowing(&settings.allowed_unsafe_sysctls).context("--allowed-unsafe-sysctls")
}

/// Returns a stored server URL that this machine reaches from an address in the node's serving
/// certificate. If the node's address is detected from that URL, it stays the same as before.
fn stored_server_url(identity: &Identity) -> Option<String> {
    let keeps_address = |url: &&String| {
        own_address(resolve_url(url))
            .is_ok_and(|address| rotation::covers(&identity.server_cert, address))
    };
    identity.servers.iter().find(keeps_address).cloned()
}

pub fn resolve_url(url: &str) -> Option<SocketAddr> {
    url.strip_prefix("https://")?
        .trim_end_matches('/')
        .to_socket_addrs()
        .ok()?
        .next()
}
