//! Detects this machine's IP address if no flag sets it, and notices when the detected address
//! changes, as after a new DHCP lease.

use anyhow::Context as _;
use caravel_network::Monitor;
use caravel_network::links::Links;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The longest time between two checks of the address. A link change starts a check sooner.
const PERIOD: Duration = Duration::from_secs(30);
/// How long a check waits after a link change. A network service that restarts removes the address
/// and adds it again, which must not count as a change.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// The environment variable with the address that a server detected when it first started. The
/// variable is passed on when the server re-executes itself, so that the server can later return to
/// that address.
const FIRST_ADDRESS_VARIABLE: &str = "CARAVEL_FIRST_ADDRESS";

// The values of the parameter `same_family` of `stable_address`.
const SAME_FAMILY: bool = true;
const OTHER_FAMILY: bool = false;

/// Returns the source address for traffic to `towards`, or for `None` the source address of the
/// default route. Sends no packets.
pub fn own_address(towards: Option<SocketAddr>) -> anyhow::Result<IpAddr> {
    match towards {
        Some(target) => source_address(target),
        None => source_address_of_default_route(),
    }
}

/// Tries IPv4 and then IPv6. If both fail, returns the error of IPv4.
fn source_address_of_default_route() -> anyhow::Result<IpAddr> {
    const DISCARD_PORT: u16 = 9;
    // These addresses are reserved for documentation. Only the route to them matters.
    let ipv4_target = SocketAddr::from(([198, 51, 100, 1], DISCARD_PORT));
    let ipv6_target = SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], DISCARD_PORT));
    source_address(ipv4_target)
        .or_else(|ipv4_error| source_address(ipv6_target).map_err(|_| ipv4_error))
}

/// Connects a UDP socket to `target`, which makes the kernel pick a source address.
fn source_address(target: SocketAddr) -> anyhow::Result<IpAddr> {
    let any = if target.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let local = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });
    let local = local.with_context(|| {
        format!(
            "this machine has no route to {}, so its own address cannot be detected",
            target.ip()
        )
    })?;
    Ok(local.ip())
}

/// The first address of the interface, in the preferred IP family if the interface has such an
/// address. Permanent addresses come before transient ones, such as IPv6 privacy addresses.
pub async fn of_interface(name: &str, prefers_ipv6: bool) -> anyhow::Result<IpAddr> {
    let all = Links::open()?.interfaces().await?;
    let interface = all.iter().find(|link| link.name == name).with_context(|| {
        let addressed = all
            .iter()
            .filter(|link| link.addresses.len() + link.transient.len() > 0);
        let names = Vec::from_iter(addressed.map(|link| link.name.as_str())).join(", ");
        format!("--node-interface: this machine has no interface {name:?}; it has {names}")
    })?;
    let mut addresses = interface.addresses.iter().chain(&interface.transient);
    let preferred = addresses.clone().find(|ip| ip.is_ipv6() == prefers_ipv6);
    preferred
        .or_else(|| addresses.next())
        .copied()
        .with_context(|| format!("--node-interface: {name} has no address"))
}

/// Returns the address of `interface`, or else a stable address from which this machine reaches
/// `towards`.
pub async fn detect(
    interface: Option<&str>,
    towards: impl Fn() -> Option<SocketAddr>,
) -> anyhow::Result<IpAddr> {
    if let Some(name) = interface {
        return of_interface(name, towards().is_some_and(|target| target.is_ipv6())).await;
    }
    // The cause, "this machine has no route to ...", completes this message.
    let source = own_address(towards()).context("--node-ip is not given, and")?;
    Ok(stable_address(source, SAME_FAMILY).await.unwrap_or(source))
}

/// Returns a stable address of the link that has `address`. With `same_family`, the result has the
/// IP family of `address`, and may be `address` itself. Otherwise the result has the other family.
///
/// The source address that the kernel picks may be temporary: an IPv6 privacy address, or the API's
/// virtual IP while this server holds it.
pub async fn stable_address(address: IpAddr, same_family: bool) -> Option<IpAddr> {
    let links = Links::open().ok()?.interfaces().await.ok()?;
    let link = links.into_iter().find(|link| link.has(address))?;
    let wants_ipv4 = if same_family {
        address.is_ipv4()
    } else {
        address.is_ipv6()
    };
    let stable = link.addresses.into_iter();
    let candidates: Vec<IpAddr> = stable.filter(|ip| ip.is_ipv4() == wants_ipv4).collect();
    // Keep `address` if it is stable. Otherwise take the first IPv4 or the lowest IPv6 address.
    if candidates.contains(&address) {
        Some(address)
    } else if wants_ipv4 {
        candidates.first().copied()
    } else {
        candidates.into_iter().min()
    }
}

/// Waits until the machine's address changes, and returns the new one. `current` is the address in
/// use, and `first` is the one from before any change. The address changes in two cases:
///
/// - `current` was removed from the machine, and another address is detected.
/// - The machine had fallen back to another address, and `first` is detected again.
///
/// A new default route alone is not a change.
pub async fn wait_for_address_change(
    current: IpAddr,
    first: IpAddr,
    interface: Option<&str>,
    towards: impl Fn() -> Option<SocketAddr>,
) -> IpAddr {
    let monitor = Monitor::links().ok();
    loop {
        // The supervisor reports a stall if this guard is held for too long.
        let busy = caravel_supervisor::busy();
        let is_current_gone = is_gone(current).await;
        let has_fallen_back = current != first;
        if is_current_gone || has_fallen_back {
            let detected = match interface {
                Some(name) => of_interface(name, first.is_ipv6()).await,
                None => detect(None, &towards).await,
            };
            // A failed detection is not a change.
            let new = detected.unwrap_or(current);
            // If `current` is gone, any other address will do. Otherwise only `first` is better.
            let has_changed = if is_current_gone {
                new != current
            } else {
                new == first
            };
            if has_changed {
                tracing::warn!(%current, %new, "the machine's address has changed");
                return new;
            }
        }
        drop(busy);
        wait_for_next_check(monitor.as_ref()).await;
    }
}

/// Waits for a link change or for `PERIOD`, whichever comes first, and then for `SETTLE_DELAY`.
async fn wait_for_next_check(monitor: Option<&Monitor>) {
    match monitor {
        Some(monitor) => {
            let _ = tokio::time::timeout(PERIOD, monitor.changed()).await;
        }
        None => tokio::time::sleep(PERIOD).await,
    }
    tokio::time::sleep(SETTLE_DELAY).await;
}

/// For a dual-stack machine, waits until its second address changes. `address` is the primary
/// address, and `current` is the address of the other IP family on the same link. If `current` is
/// `None`, any address of that family is a change.
pub async fn wait_for_second_address_change(address: IpAddr, current: Option<IpAddr>) {
    loop {
        tokio::time::sleep(2 * SETTLE_DELAY).await;
        let _busy = caravel_supervisor::busy();
        let is_still_assigned = match current {
            Some(ip) => stable_address(ip, SAME_FAMILY).await == Some(ip),
            None => false,
        };
        if is_still_assigned {
            continue;
        }
        if let Some(new) = stable_address(address, OTHER_FAMILY).await
            && Some(new) != current
        {
            tracing::warn!(%new, "the machine's second address has changed");
            return;
        }
    }
}

/// Whether one of the machine's interfaces has the address.
pub(crate) async fn is_local(address: IpAddr) -> bool {
    match Links::open() {
        Ok(links) => matches!(links.is_local(address).await, Ok(true)),
        Err(_) => false,
    }
}

/// Whether the machine is known to lack the address. This is not the opposite of `is_local`,
/// because both are false after an error.
async fn is_gone(address: IpAddr) -> bool {
    match Links::open() {
        Ok(links) => matches!(links.is_local(address).await, Ok(false)),
        Err(_) => false,
    }
}

/// Runs a server until `shutdown`. If the `detected` address changes, stops the server and
/// re-executes the program. Start-up then writes the new address into the certificates, the
/// kubeconfig and the Raft membership.
pub async fn restart_on_address_change(
    detected: Option<IpAddr>,
    interface: Option<&str>,
    shutdown: CancellationToken,
    server: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let server = Box::pin(server);
    let Some(current) = detected else {
        return server.await;
    };
    let inherited = std::env::var(FIRST_ADDRESS_VARIABLE).ok();
    let first = inherited
        .and_then(|text| text.parse().ok())
        .unwrap_or(current);
    // Without a target, the address is that of the default route.
    let no_target = || None;
    let address_changed = Box::pin(wait_for_address_change(
        current, first, interface, no_target,
    ));
    let must_restart = run_until_address_changes(
        server,
        &shutdown,
        address_changed,
        crate::signals::received(),
    )
    .await?;
    if !must_restart {
        return Ok(());
    }
    let error = std::process::Command::new(caravel_lab::daemon::program()?)
        .args(std::env::args_os().skip(1))
        .env(FIRST_ADDRESS_VARIABLE, first.to_string())
        .exec();
    Err(error).context("restart with the new address")
}

/// Runs `server`, and returns whether it must be restarted. `address_changed` completes when the
/// address has changed, which shuts the server down for a restart. `terminated` completes when a
/// shutdown signal has arrived, after which the result is always false.
async fn run_until_address_changes(
    mut server: impl Future<Output = anyhow::Result<()>> + Unpin,
    shutdown: &CancellationToken,
    address_changed: impl Future,
    terminated: impl Future,
) -> anyhow::Result<bool> {
    let mut run_until_stopped = std::pin::pin!(async {
        let must_restart = tokio::select! {
            // A server that exits by itself is not restarted.
            result = &mut server => return result.map(|()| false),
            () = shutdown.cancelled() => false,
            _ = address_changed => true,
        };
        shutdown.cancel();
        server.await.map(|()| must_restart)
    });
    tokio::select! {
        biased;
        // A signal cancels the restart, even if the server is already stopping for a new address.
        _ = terminated => {
            run_until_stopped.await?;
            Ok(false)
        }
        must_restart = &mut run_until_stopped => must_restart,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_restarts_after_an_address_change_unless_it_is_terminated() {
        let after = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
        // The address changes at second 10, and the server has stopped at second 15. A signal
        // before then cancels the restart.
        for (signal_second, restarts) in [(5, false), (12, false), (60, true)] {
            let shutdown = CancellationToken::new();
            let server = Box::pin(async {
                shutdown.cancelled().await;
                after(5).await;
                Ok(())
            });
            let result =
                run_until_address_changes(server, &shutdown, after(10), after(signal_second)).await;
            assert_eq!(result.unwrap(), restarts, "{signal_second}");
        }
    }
}
