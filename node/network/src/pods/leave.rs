//! Removes the pod network from this machine, and leaves other programs' network configuration in
//! place. Caravel's links are recognized by their names, its routes by their protocol number, and
//! its nftables rules by their table.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use crate::kernel::links::Links;
use crate::pods::{NetworkError, VETH_PREFIX};

/// Removes the pods' links, the bridge, the tunnels, the routes to other nodes' pods, the addresses
/// of the node's DNS server and the nftables rules. It is idempotent.
///
/// # Errors
/// The kernel refuses a removal.
pub async fn leave(bridge: &str, dns: Option<IpAddr>) -> Result<(), NetworkError> {
    disconnect(bridge).await?;
    let links = Links::open()?;
    if let Some(dns) = dns {
        links.remove_local_address(dns).await?;
        links
            .remove_local_address(crate::pods::plugin::dns_alias(dns))
            .await?;
    }
    crate::kernel::firewall::remove();
    let policy = crate::policy::TABLE;
    for (family, table) in [
        ("ip", "caravel"),
        ("ip6", "caravel"),
        ("ip", policy),
        ("ip6", policy),
        ("bridge", policy),
        ("inet", crate::services::limits::TABLE),
        ("inet", caravel_wireguard::LINK),
    ] {
        remove_table(family, table);
    }
    Ok(())
}

/// Removes pods' links, the bridge, the VXLAN link with its nftables table, the WireGuard link, and
/// routes to other nodes' pods.
pub async fn disconnect(bridge: &str) -> Result<(), NetworkError> {
    let links = Links::open()?;
    for name in links.names(VETH_PREFIX).await? {
        // The name of a pod's veth link is `VETH_PREFIX` and 13 hex digits of the pod's UID. Other
        // programs' links may have the same prefix.
        let is_hex = name[VETH_PREFIX.len()..]
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit());
        if is_hex && name.len() == VETH_PREFIX.len() + 13 {
            links.remove(&name).await?;
        }
    }
    links.remove(bridge).await?;
    links.remove(crate::peers::tunnel::LINK).await?;
    links.remove_wireguard().await?;
    for route in links.peer_routes().await? {
        links.remove_route(&route).await?;
    }
    caravel_host::blocking(|| remove_table("inet", crate::peers::tunnel::LINK));
    Ok(())
}

fn remove_table(family: &str, table: &str) {
    // The command fails if the table does not exist, which is fine.
    let _ = Command::new("nft")
        .args(["delete", "table", family, table])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
}
