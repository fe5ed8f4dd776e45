//! Simulates latency, jitter and packet loss between two hosts of a lab, which is a test cluster on
//! one machine.
//!
//! Not every kernel has netem. Instead, nftables diverts the frames for the other host into a TAP
//! device, and a *relay* process writes each frame back after the delay. A reboot of the sending
//! host removes the nftables rules and the relay.
//!
//! ```text
//! eth0 egress -> TAP device -> relay (waits, or drops) -> TAP device -> eth0
//! ```
//!
//! [`set`] saves the [`Delay`] in a file, and starts the process `caravel lab relay` on the sending
//! host. That process runs [`relay`], which reads the file and creates the device and the rules.

use crate::faults::cut;
use crate::hosts::process::Process;
use crate::hosts::{daemon, enter};
use crate::layout::Layout;
use crate::network::links;
use crate::record::{Host, Record, Role, ipv6};
use crate::spawn;
use anyhow::Context as _;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};

const MAX_ROUND_TRIP_MS: u64 = 10_000;
/// A frame that arrives while this many are waiting is dropped.
const MAX_QUEUED_FRAMES: usize = 16_384;
/// The packet mark of a frame that has passed the relay, so that it is not diverted again.
const RELAYED_MARK: u32 = 0xde1a;
const TIMEOUT: Duration = Duration::from_secs(15);

/// As the value of [`Delay::to`], this delays all frames that a host sends, including those to the
/// machine that runs the lab.
pub const ALL: &str = "all";

/// The delay of one direction of a link. This direction adds half of the round-trip time and half
/// of the jitter, and the opposite direction adds the rest. A delay to [`ALL`] has no opposite
/// direction, so it adds the whole round-trip time and the whole jitter.
///
/// With a round trip of 100 ms and a jitter of 20 ms, a frame waits 40 to 60 ms, or 80 to 120 ms if
/// the delay is to [`ALL`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Delay {
    pub from: String,
    pub to: String,
    pub round_trip_ms: u64,
    pub jitter_ms: u64,
    pub loss_percent: f64,
}

/// Returns the name of the relay process and of its nftables table.
fn relay_name(from: &str, to: &str) -> String {
    format!("delay-{from}-{to}")
}

fn delay_file(layout: &Layout, from: &str, to: &str) -> PathBuf {
    layout.host(from).join(format!("delay-{to}.json"))
}

/// Applies `delay`, in place of any earlier one between its hosts.
pub fn set(layout: &Layout, record: &Record, delay: &Delay) -> anyhow::Result<()> {
    let (from, to) = (record.host(&delay.from)?, delay.to.as_str());
    anyhow::ensure!(from.name != to, "name two different hosts");
    anyhow::ensure!(
        (to == ALL || record.host(to)?.role != Role::Router) && from.role != Role::Router,
        "name two servers or nodes, not a router"
    );
    anyhow::ensure!(
        delay.round_trip_ms <= MAX_ROUND_TRIP_MS,
        "the round trip can be at most {MAX_ROUND_TRIP_MS} ms"
    );
    anyhow::ensure!(
        delay.jitter_ms <= delay.round_trip_ms,
        "--jitter cannot exceed the round trip"
    );
    anyhow::ensure!(
        (0.0..=100.0).contains(&delay.loss_percent),
        "--loss must be between 0 and 100"
    );
    remove(layout, from, to)?;
    let (name, file) = (
        relay_name(&from.name, to),
        delay_file(layout, &from.name, to),
    );
    let mut command = enter::command(layout, &from.name, daemon::program()?.as_os_str())?;
    command
        .args(["lab", "relay", &from.name, to, "--dir"])
        .arg(layout.dir());
    std::fs::write(&file, serde_json::to_vec(delay)?)
        .with_context(|| format!("write {}", file.display()))?;
    daemon::spawn(layout, &name, command)?;
    // Wait until the relay has created its nftables table.
    let deadline = Instant::now() + TIMEOUT;
    while cut::nft(layout, &from.name, &["list", "table", "netdev", &name], "").is_err() {
        if Process::load(&layout.pid_file(&name)).is_none() || Instant::now() > deadline {
            remove(layout, from, to)?;
            anyhow::bail!(
                "cannot delay packets, which needs Linux 5.17 or later: {}",
                daemon::show_tail(&layout.log(&name))
            );
        }
        sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Removes the delay of one direction, if it has one.
pub fn remove(layout: &Layout, from: &Host, to: &str) -> anyhow::Result<()> {
    let (name, file) = (
        relay_name(&from.name, to),
        delay_file(layout, &from.name, to),
    );
    if !file.exists() {
        return Ok(());
    }
    // A delay to `ALL` must end without losing frames. `lab chaos` injects such delays, and would
    // blame the application under test for the loss. So stop diverting frames, and give the relay
    // time to send its queued frames before it is killed.
    if to == ALL
        && let Ok(delay) = load(layout, &from.name, to)
    {
        let stop_diverting = ["flush", "chain", "netdev", &name, "divert"];
        let stopped = cut::nft(layout, &from.name, &stop_diverting, "");
        if stopped.is_ok() {
            sleep(Duration::from_millis(delay.round_trip_ms + delay.jitter_ms));
        }
    }
    // The table is added first, because deleting a missing table fails.
    let rules = format!("add table netdev {name}\ndelete table netdev {name}\n");
    cut::nft(layout, &from.name, &["-f", "-"], &rules)?;
    if let Some(relay) = Process::load(&layout.pid_file(&name)) {
        relay.end(Signal::SIGKILL, TIMEOUT)?;
    }
    std::fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))
}

fn load(layout: &Layout, from: &str, to: &str) -> anyhow::Result<Delay> {
    let json = std::fs::read(delay_file(layout, from, to))?;
    Ok(serde_json::from_slice(&json)?)
}

/// The delays in effect.
pub fn all(layout: &Layout, record: &Record) -> Vec<Delay> {
    let names = || record.hosts.iter().map(|host| host.name.as_str());
    names()
        .flat_map(|from| {
            names()
                .chain([ALL])
                .filter_map(move |to| load(layout, from, to).ok())
        })
        .filter(|delay| {
            Process::load(&layout.pid_file(&relay_name(&delay.from, &delay.to))).is_some()
        })
        .collect()
}

/// Runs the relay process on host `from`. It keeps the order of frames, and returns only with an
/// error.
pub fn relay(layout: &Layout, from: &str, to: &str) -> anyhow::Result<()> {
    let (record, delay) = (Record::load(layout)?, load(layout, from, to)?);
    // `tap_name` names the TAP device. `directions` is how many directions share the round-trip time.
    let (tap_name, directions) = match to {
        ALL => (format!("delay-{ALL}"), 1),
        _ => (format!("delay{}", record.index(to)), 2),
    };
    let builder = tun_rs::DeviceBuilder::new()
        .name(&tap_name)
        .layer(tun_rs::Layer::L2);
    let tap = Arc::new(
        builder
            .inherit_enable_state()
            .build_sync()
            .context("create a TAP device")?,
    );
    // Disable IPv6, so that the device has no address and sends no packets of its own. A kernel
    // without IPv6 lacks the file.
    let _ = std::fs::write(
        format!("/proc/sys/net/ipv6/conf/{tap_name}/disable_ipv6"),
        "1",
    );
    links::ip(
        &format!("link set {tap_name} txqueuelen {MAX_QUEUED_FRAMES} up\n"),
        Command::new("ip"),
    )?;
    divert_to_tap(&record, from, to, &tap_name)?;

    // The loop at the end reads each frame, and queues it with the time at which it is due. A
    // second thread waits for that time, and writes the frame back.
    let (queue, frames) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_QUEUED_FRAMES);
    let out = tap.clone();
    spawn::thread(move || {
        for (due, frame) in frames {
            sleep(due.saturating_duration_since(Instant::now()));
            // A frame that cannot be sent is lost, as on a real link.
            let _ = out.send(&frame);
        }
    })?;
    let round_trips = delay.round_trip_ms - delay.jitter_ms..=delay.round_trip_ms + delay.jitter_ms;
    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = tap.recv(&mut buffer)?;
        let is_delivered = caravel_host::random::range(0.0..100.0) >= delay.loss_percent;
        if is_delivered {
            let round_trip =
                Duration::from_millis(caravel_host::random::range(round_trips.clone()));
            // A frame is also lost if the queue is full.
            let _ = queue.try_send((
                Instant::now() + round_trip / directions,
                buffer[..length].to_vec(),
            ));
        }
    }
}

/// Creates the nftables table that sends the frames for `to` through the TAP device.
fn divert_to_tap(record: &Record, from: &str, to: &str, tap_name: &str) -> anyhow::Result<()> {
    let table = relay_name(from, to);
    let divert = if to == ALL {
        format!("fwd to {tap_name}")
    } else {
        // Match the other host's MAC address as well as its IP addresses, because traffic to its
        // pods carries the pods' IP addresses.
        let address = record.host(to)?.source();
        let (address6, mac) = (ipv6(address), links::mac_address(address));
        format!(
            "ether daddr {mac} fwd to {tap_name}; ip daddr {address} fwd to {tap_name}; ip6 daddr {address6} fwd to {tap_name}"
        )
    };
    // The chain `divert` forwards unmarked frames from eth0 to the TAP device. The chain `relayed`
    // marks the frames that this process writes back, and forwards them to eth0.
    links::nft(&format!(
        "table netdev {table} {{
           chain divert {{
             type filter hook egress device eth0 priority 0; meta mark {RELAYED_MARK} accept
             {divert}
           }}
           chain relayed {{ type filter hook ingress device {tap_name} priority 0; meta mark set {RELAYED_MARK} fwd to eth0; }}
         }}\n"
    ))?;
    Ok(())
}
