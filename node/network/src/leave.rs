//! Taking this machine's part of the pods' network away. What is not ours stays: links are known by their names, routes by
//! their protocol number, rules by their table.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use crate::links::Links;
use crate::pods::{NetworkError, VETH};

/// Removes pods' links, the bridge, the tunnel, routes to other nodes' pods, the DNS address and the packet rules. Doing it again is no error.
///
/// # Errors
/// When the kernel refuses.
pub async fn leave(bridge: &str, dns: Option<IpAddr>) -> Result<(), NetworkError> {
    disconnect(bridge).await?;
    let links = Links::open()?;
    if let Some(dns) = dns {
        links.remove_local_address(dns).await?;
        links
            .remove_local_address(crate::plugin::dns_alias(dns))
            .await?;
    }
    crate::firewall::remove();
    let policy = crate::policy::TABLE;
    for (family, table) in [
        ("ip", "caravel"),
        ("ip6", "caravel"),
        ("ip", policy),
        ("ip6", policy),
        ("bridge", policy),
        ("inet", caravel_wireguard::LINK),
    ] {
        remove_table(family, table);
    }
    Ok(())
}

/// Removes pods' links, the bridge, the tunnel with its guard, and routes to other nodes' pods.
pub async fn disconnect(bridge: &str) -> Result<(), NetworkError> {
    let links = Links::open()?;
    for name in links.names(VETH).await? {
        // Behind the prefix stands a part of a UID. Others' links may begin alike.
        let of_a_pod = name[VETH.len()..]
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit());
        if of_a_pod && name.len() == VETH.len() + 13 {
            links.remove(&name).await?;
        }
    }
    links.remove(bridge).await?;
    links.remove(crate::tunnel::LINK).await?;
    links.remove_wireguard().await?;
    for route in links.peer_routes().await? {
        links.remove_route(&route).await?;
    }
    caravel_host::blocking(|| remove_table("inet", crate::tunnel::LINK));
    Ok(())
}

fn remove_table(family: &str, table: &str) {
    // It fails where there is no such table.
    let _ = Command::new("nft")
        .args(["delete", "table", family, table])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
}
