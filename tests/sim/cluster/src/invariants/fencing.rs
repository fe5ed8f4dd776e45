//! Fencing moves a database while its node is still down, and stops no pod without need or without its consent.
//!
//! The checks go by which hosts really are down, not by what the cluster believes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;

use crate::apps::{self, BROKEN_IMAGE};
use crate::database;
use crate::host::{HostId, system::now};
use crate::node;
use crate::objects::{Change, Objects, text};
use crate::story::NODES;
use crate::world::{LEASE_WRITER, State};

/// The lease, its margin and a pod's start, with a few seconds to spare.
const FAILOVER: Duration = Duration::from_secs(35);
const ELECTION: Duration = Duration::from_secs(8);
/// A lease must outlast a node's outage of this length, such as a restart of its daemon.
const BRIEF: Duration = Duration::from_secs(6);
/// For this long, a fault can be the reason why a lease expires.
const AFTERMATH: Duration = Duration::from_secs(25);

#[derive(Default)]
pub struct Fencing {
    /// The current and recent ones.
    outages: Vec<Outage>,
    quorum_lost_at: Option<Duration>,
    /// The databases that must move, each with its node and the time at which that went down.
    stranded: BTreeMap<String, (u64, Duration)>,
    /// The node on which each database committed at the previous check.
    homes: BTreeMap<String, u64>,
    /// The last time at which a failover could not be expected to progress.
    hindered_at: BTreeMap<String, Duration>,
}

struct Outage {
    host: HostId,
    start: Duration,
    end: Option<Duration>,
}

impl Fencing {
    pub fn observe_hosts(&mut self, state: &State, servers: u64) {
        let all_servers = || (1..=servers).map(HostId::Server);
        let runs = |host: &HostId| {
            state.components.contains_key(host) && state.paused_until.get(host) <= Some(&now())
        };
        let is_up = |host: &HostId| {
            let connects = |other| state.network.connects(*host, other);
            let is_linked = match host {
                HostId::Node(_) => all_servers().filter(runs).any(connects),
                _ => connects(HostId::User),
            };
            is_linked && runs(host)
        };
        for host in all_servers().chain((1..=NODES).map(HostId::Node)) {
            let mut outages = self.outages.iter_mut();
            match outages.find(|outage| outage.host == host && outage.end.is_none()) {
                Some(outage) => outage.end = is_up(&host).then(now),
                None if is_up(&host) => {}
                None => self.outages.push(Outage {
                    host,
                    start: now(),
                    end: None,
                }),
            }
        }
        self.outages
            .retain(|outage| outage.end.is_none_or(is_recent));
        if all_servers().filter(is_up).count() as u64 <= servers / 2 {
            self.quorum_lost_at = Some(now());
        }
    }

    /// One election, or one brief outage of the node, is no reason to stop `pod`.
    pub fn check_need(&self, state: &State, node: u64, pod: &str) -> anyhow::Result<()> {
        let is_own = |outage: &&Outage| outage.host == HostId::Node(node);
        let is_long = |outage: &Outage| outage.end.unwrap_or_else(now) - outage.start > BRIEF;
        let incidents = self.outages.iter().filter(|outage| {
            is_own(outage) || (matches!(outage.host, HostId::Server(_)) && is_recent(outage.start))
        });
        let mut write_faults = state.write_faults.iter();
        ensure!(
            incidents.count() > 1
                || self.outages.iter().filter(is_own).any(is_long)
                || self.quorum_lost_at.is_some_and(is_recent)
                || state.panicked_at.is_some_and(is_recent)
                || write_faults.any(|(of, _, end)| LEASE_WRITER.contains(of) && is_recent(*end)),
            "{pod} is fenced, although node-{node} could have renewed its lease"
        );
        Ok(())
    }

    pub fn check_failover(&mut self, state: &State, app: &str) -> anyhow::Result<()> {
        let down = Vec::from_iter(self.outages.iter().filter_map(|outage| match outage.host {
            HostId::Node(node) if outage.end.is_none() => Some(node),
            _ => None,
        }));
        let home = state.databases[app].commits_on();
        if let Some(node) = self.homes.remove(app).filter(|node| down.contains(node))
            && is_established(state, app, node)
        {
            self.stranded.insert(app.to_owned(), (node, now()));
        }
        let home = home.filter(|node| !down.contains(node));
        self.homes.extend(home.map(|node| (app.to_owned(), node)));
        let Some(&(node, since)) = self.stranded.get(app) else {
            return Ok(());
        };
        if home.is_some() || !down.contains(&node) || !is_promised(state, app, node) {
            self.stranded.remove(app);
            return Ok(());
        }
        let hindered_at = self.hindered_at.entry(app.to_owned()).or_default();
        let is_electing = self.outages.iter().any(|outage| {
            matches!(outage.host, HostId::Server(_)) && now() <= outage.start + ELECTION
        });
        if is_electing
            || down.len() > 1
            || self.quorum_lost_at == Some(now())
            || !can_run(&state.objects, app)
        {
            *hindered_at = now();
        }
        let free_at = (state.write_faults.iter().map(|(_, _, end)| *end))
            .chain([*hindered_at, state.last_step, state.starts_fail_until])
            .chain(
                (state.storage_lost_until.iter())
                    .filter_map(|(other, end)| (*other != node).then_some(*end)),
            )
            .fold(since, Duration::max);
        // A back-off can last as long as the failures before it.
        ensure!(
            now() <= free_at + (free_at - since) + FAILOVER,
            "{app} commits nowhere else, {:?} after node-{node} went down",
            now() - since
        );
        Ok(())
    }
}

fn is_recent(at: Duration) -> bool {
    now() <= at + AFTERMATH
}

/// The successor of a pod that was ending anyway may be bound to the dead node, where no lease covers it.
fn is_established(state: &State, app: &str, node: u64) -> bool {
    state.objects.of_app("Pod", app).any(|pod| {
        let mut runs = state.processes.runs(pod.uid(), database::PROGRAM);
        pod.is_active() && runs.any(|run| run.node == node && !run.is_stopping)
    })
}

/// A Node's deletion takes its Lease along.
fn is_promised(state: &State, app: &str, node: u64) -> bool {
    let mut pods = state.objects.of_app("Pod", app);
    apps::is_fenced(app)
        && state.objects.get("Node", &node::name(node)).is_some()
        && !pods.any(|pod| state.opted_out.contains(pod.uid()))
}

fn can_run(objects: &Objects, app: &str) -> bool {
    let has_room = objects.list("ResourceQuota").all(|quota| {
        let limit = text(&quota["spec"]["hard"]["pods"]).parse();
        limit.is_ok_and(|limit: usize| objects.list("Pod").count() < limit)
    });
    let workload = objects.get(apps::workload(app).kind(), app);
    let nodes = objects.list("Node");
    let untainted = nodes.filter(|node| node["spec"]["taints"][0].is_null());
    has_room
        && untainted.count() > 1
        && workload.is_some_and(|workload| {
            let spec = &workload["spec"];
            !workload.is_terminating()
                && spec["paused"] != true
                && spec["template"]["spec"]["containers"][0]["image"] != BROKEN_IMAGE
        })
}

/// `pod` is the name of one that a node has stopped, or that the leader gives up.
pub fn check_consent(state: &State, pod: &str) -> anyhow::Result<()> {
    let object = state.objects.get("Pod", pod);
    ensure!(
        object.is_some_and(|pod| apps::opts_in(pod)) || apps::is_fenced(apps::of_pod(pod)),
        "{pod} is fenced, and did not opt in"
    );
    Ok(())
}

pub fn check_write(state: &State, change: &Change) -> anyhow::Result<()> {
    let pod = &change.object;
    let deleter = state.deleters.get(pod.uid());
    let is_fenced = pod.condition("DisruptionTarget")["reason"] == "DeletionByFencing"
        || deleter.is_some_and(|deleter| deleter == "fencing-controller");
    if is_fenced && !apps::opts_in(pod) {
        check_consent(state, pod.name())?;
    }
    Ok(())
}
