//! `lab status`: shows the state of the simulated hosts in a lab (a test cluster on one machine),
//! and the network partitions (*cuts*) and delays between them.

use crate::faults::cut::{self, Cut};
use crate::faults::delay::{self, Delay};
use crate::faults::isolation;
use crate::hosts::daemon;
use crate::hosts::process::Process;
use crate::layout::Layout;
use crate::record::{Record, Role};
use caravel_client::{Config, Kubeconfig, grpc};
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::{Member, MembersRequest, MembersResponse};
use futures::future::join_all;
use serde::Serialize;
use std::net::Ipv4Addr;
use std::time::Duration;

#[derive(Debug, Serialize)]
pub struct Status {
    pub hosts: Vec<HostStatus>,
    /// The pairs of hosts between which packets are dropped.
    pub cuts: Vec<Cut>,
    pub delays: Vec<Delay>,
}

#[derive(Debug, Serialize)]
pub struct HostStatus {
    pub name: String,
    pub role: Role,
    pub address: Ipv4Addr,
    pub running: bool,
    /// Whether `lab pause` has frozen the daemon. A paused daemon also counts as running.
    pub paused: bool,
    /// Whether the host has no power.
    pub off: bool,
    /// Whether `lab isolate` has taken the host off the network.
    pub isolated: bool,
    /// Whether the host is the Raft leader.
    pub leader: bool,
}

/// The timeout for each server's response.
const TIMEOUT: Duration = Duration::from_secs(2);

pub async fn status(layout: &Layout) -> anyhow::Result<Status> {
    // The record lists the lab's hosts.
    let record = Record::load(layout)?;
    let leader = leader(layout, &record, TIMEOUT).await;
    let hosts = record.hosts.iter().map(|host| {
        let process = daemon::running(layout, host);
        let off = isolation::is_off(layout, host);
        // A router has no daemon, so it counts as running while it has power.
        let running = process.is_some() || (host.role == Role::Router && !off);
        HostStatus {
            name: host.name.clone(),
            role: host.role,
            address: host.address,
            running,
            paused: process.is_some_and(Process::is_stopped),
            off,
            isolated: isolation::is_isolated(layout, &record, host),
            leader: running && leader.as_ref() == Some(&host.name),
        }
    });
    Ok(Status {
        hosts: hosts.collect(),
        cuts: cut::cuts(layout, &record)?,
        delays: delay::all(layout, &record),
    })
}

/// Returns the leader's name, according to the server with the latest Raft term. Each server has
/// `timeout` to respond.
pub async fn leader(layout: &Layout, record: &Record, timeout: Duration) -> Option<String> {
    let text = std::fs::read_to_string(layout.kubeconfig()).ok()?;
    let kubeconfig = Kubeconfig::parse(&text).ok()?;
    let running = record
        .servers()
        .filter(|host| daemon::running(layout, host).is_some());
    let requests = running.map(|host| {
        let config = kubeconfig
            .clone()
            .at(&format!("https://{}:6443", host.address))
            .config();
        async move { tokio::time::timeout(timeout, members(&config)).await.ok()? }
    });
    let latest = join_all(requests)
        .await
        .into_iter()
        .flatten()
        .filter(|response| response.leader != 0)
        .max_by_key(|response| response.term)?;
    let name = |member: &Member| (member.id == latest.leader).then(|| member.name.clone());
    latest.members.iter().find_map(name)
}

async fn members(config: &Config) -> Option<MembersResponse> {
    let channel = grpc::channel(config).await.ok()?;
    let response = ClusterClient::new(channel).members(MembersRequest {}).await;
    Some(response.ok()?.into_inner())
}

impl Status {
    /// Formats the status as a table.
    pub fn table(&self) -> String {
        let mut text = format!(
            "{:<12} {:<7} {:<15} {:<8} LEADER\n",
            "NAME", "ROLE", "ADDRESS", "RUNNING"
        );
        for host in &self.hosts {
            let yes = |b: bool| if b { "yes" } else { "no" };
            let leader = if host.role == Role::Server {
                yes(host.leader)
            } else {
                "-"
            };
            text.push_str(&format!(
                "{:<12} {:<7} {:<15} {:<8} {leader}\n",
                host.name,
                host.role.command(),
                host.address,
                if host.paused {
                    "paused"
                } else if host.off {
                    "off"
                } else {
                    yes(host.running)
                }
            ));
        }
        for host in self.hosts.iter().filter(|host| host.isolated) {
            text.push_str(&format!("isolated: {}\n", host.name));
        }
        for cut in &self.cuts {
            text.push_str(&format!(
                "cut: {} -> {} ({} packets dropped)\n",
                cut.from, cut.to, cut.dropped
            ));
        }
        for delay in &self.delays {
            text.push_str(&format!(
                "delay: {} -> {} (round trip {} ms, jitter {} ms, loss {}%)\n",
                delay.from, delay.to, delay.round_trip_ms, delay.jitter_ms, delay.loss_percent
            ));
        }
        text
    }
}
