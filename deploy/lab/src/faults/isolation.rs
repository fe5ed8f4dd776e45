//! Takes a simulated host of a lab (a test cluster on one machine) off the network, so that neither
//! the other hosts nor the real machine can reach it.
//!
//! The host's links are moved to the *dead end*, a bridge that is always down. The links keep their
//! carrier, so the host does not notice. The others get no response from it, not even to ARP. The
//! links of a host that is powered off are attached to the dead end too.
//!
//! `Layout` has the names of the lab's files and links, and `Record` lists its hosts and addresses.

use crate::layout::Layout;
use crate::network::links;
use crate::record::{Host, Record};
use anyhow::Context as _;
use std::process::Command;

/// Drops all frames from and to `host`. Idempotent.
pub fn isolate(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let dead_end = links::dead_end(layout)?;
    let commands = links::links_of(layout, record, host)
        .into_iter()
        .map(|(veth, ..)| format!("link set {veth} master {dead_end}\n"));
    links::ip(&String::from_iter(commands), Command::new("ip"))
}

/// Ends the isolation of `host`, if it is isolated. A host that is powered off stays unreachable.
pub fn reconnect(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    if is_isolated(layout, record, host) {
        attach(layout, record, host)?;
    }
    Ok(())
}

/// If `host` is powered off, reconnects its links and marks it as on. Its daemon is not started.
pub(crate) fn power_on(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    if !is_off(layout, host) {
        return Ok(());
    }
    attach(layout, &Record::load(layout)?, host)?;
    let marker = layout.off_marker(&host.name);
    match std::fs::remove_file(&marker) {
        // Another command has powered the host on at the same time.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", marker.display())),
    }
}

pub fn is_off(layout: &Layout, host: &Host) -> bool {
    layout.off_marker(&host.name).exists()
}

/// Whether `host` is powered on but cut off from the network.
pub fn is_isolated(layout: &Layout, record: &Record, host: &Host) -> bool {
    let is_at_dead_end = |veth: &str| {
        std::fs::read_link(format!("/sys/class/net/{veth}/master"))
            .is_ok_and(|bridge| bridge.ends_with(layout.dead_end()))
    };
    let links = links::links_of(layout, record, host);
    !is_off(layout, host) && links.iter().any(|(veth, ..)| is_at_dead_end(veth))
}

/// Attaches each of the host's links to its normal bridge.
fn attach(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let commands = links::links_of(layout, record, host)
        .into_iter()
        .map(|(veth, bridge, _)| format!("link set {veth} master {bridge}\n"));
    links::ip(&String::from_iter(commands), Command::new("ip"))
}
