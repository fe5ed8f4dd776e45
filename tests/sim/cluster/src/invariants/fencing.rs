//! Checks fencing. A pod can opt in to being *fenced*: its node stops the pod when the node cannot
//! renew its Lease, so that a replacement can safely start elsewhere. There are three invariants:
//!
//! - `check_failover`: If the node of a test database that has opted in goes down, the database
//!   commits transactions again on another node in time.
//! - `check_justified`: No pod is fenced while its node could have renewed its Lease.
//! - `check_opted_in`: No pod is fenced unless it has opted in.
//!
//! The checks use the simulation's own knowledge of which machines are down (`State`), not the
//! cluster's view. `observe_hosts` samples that knowledge twice a second.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;

use crate::cluster::world::{LEASE_WRITER, State};
use crate::host::{HostId, system::now};
use crate::invariants::objects::{Change, Objects, text};
use crate::node;
use crate::story::NODES;
use crate::workload::apps::{self, BROKEN_IMAGE};
use crate::workload::database;

/// The time that a failover may take: the Lease's duration, its safety margin and a pod's start,
/// with a few seconds to spare.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(35);
/// The time that an election may take after a server goes down.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// A node's outage of this length, such as a restart of its daemon, must not stop its pods.
const BRIEF_OUTAGE: Duration = Duration::from_secs(6);
/// A fault counts as a possible cause of an expired Lease for this long after it has ended.
const RECENT: Duration = Duration::from_secs(25);

#[derive(Default)]
pub struct Fencing {
    /// The current outages of servers and nodes, and the recent ones.
    outages: Vec<Outage>,
    /// The last time at which the servers had no quorum.
    quorum_lost_at: Option<Duration>,
    /// The databases that must fail over, each with its node and the time at which the node went
    /// down.
    pending_failovers: BTreeMap<String, (u64, Duration)>,
    /// The node on which each database committed at the previous check.
    last_commit_nodes: BTreeMap<String, u64>,
    /// For each database, the last time at which something kept its failover from progressing.
    last_blocked_at: BTreeMap<String, Duration>,
}

struct Outage {
    host: HostId,
    start: Duration,
    end: Option<Duration>,
}

impl Fencing {
    /// Records which servers and nodes are down, paused or partitioned now.
    pub fn observe_hosts(&mut self, state: &State, servers: u64) {
        let all_servers = || (1..=servers).map(HostId::Server);
        let runs = |host: &HostId| {
            let is_paused = state
                .paused_until
                .get(host)
                .is_some_and(|until| *until > now());
            state.running_daemons.contains_key(host) && !is_paused
        };
        let is_up = |host: &HostId| {
            let connects = |other| state.network.connects(*host, other);
            // A node must reach a running server. A partitioned server loses all its links, so it
            // is enough to check one: the link to the user's machine.
            let is_linked = match host {
                HostId::Node(_) => all_servers().filter(runs).any(connects),
                _ => connects(HostId::User),
            };
            is_linked && runs(host)
        };
        for host in all_servers().chain((1..=NODES).map(HostId::Node)) {
            let mut outages = self.outages.iter_mut();
            match outages.find(|outage| outage.host == host && outage.end.is_none()) {
                Some(outage) if is_up(&host) => outage.end = Some(now()),
                Some(_) => {}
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

    /// Checks that `node` had a reason to fence `pod`. Neither a single election nor a single brief
    /// outage of the node is a sufficient reason.
    pub fn check_justified(&self, state: &State, node: u64, pod: &str) -> anyhow::Result<()> {
        let is_of_node = |outage: &&Outage| outage.host == HostId::Node(node);
        let is_long =
            |outage: &Outage| outage.end.unwrap_or_else(now) - outage.start > BRIEF_OUTAGE;
        // An incident is a recent outage of this node, or a server's outage that began recently and
        // may have caused an election.
        let incidents = self.outages.iter().filter(|outage| {
            is_of_node(outage)
                || (matches!(outage.host, HostId::Server(_)) && is_recent(outage.start))
        });
        // A write fault disrupts the API writes of each client whose name contains `writer`.
        // `LEASE_WRITER` is the name of the client that renews Leases.
        let mut write_faults = state.write_faults.iter();
        let were_renewals_disrupted =
            write_faults.any(|(writer, _, end)| LEASE_WRITER.contains(writer) && is_recent(*end));
        // Fencing is justified by two incidents, a long outage of the node, a lost quorum, an
        // injected panic, or a write fault that affects the renewals.
        ensure!(
            incidents.count() > 1
                || self.outages.iter().filter(is_of_node).any(is_long)
                || self.quorum_lost_at.is_some_and(is_recent)
                || state.panicked_at.is_some_and(is_recent)
                || were_renewals_disrupted,
            "{pod} is fenced, although node-{node} could have renewed its lease"
        );
        Ok(())
    }

    /// Checks that the database `app` commits on another node in time, if its node is down.
    pub fn check_failover(&mut self, state: &State, app: &str) -> anyhow::Result<()> {
        let down_nodes =
            Vec::from_iter(self.outages.iter().filter_map(|outage| match outage.host {
                HostId::Node(node) if outage.end.is_none() => Some(node),
                _ => None,
            }));
        let commit_node = state.databases[app].recent_commit_node();
        let live_commit_node = commit_node.filter(|node| !down_nodes.contains(node));
        // A failover begins when the node on which the database last committed goes down. The entry
        // is removed, and is set again only for a node that is up, so a failover begins only once.
        if let Some(node) = self.last_commit_nodes.remove(app)
            && down_nodes.contains(&node)
            && has_active_pod_on(state, app, node)
        {
            self.pending_failovers.insert(app.to_owned(), (node, now()));
        }
        if let Some(node) = live_commit_node {
            self.last_commit_nodes.insert(app.to_owned(), node);
        }
        let Some(&(node, down_since)) = self.pending_failovers.get(app) else {
            return Ok(());
        };
        // The failover is no longer required if the database commits again, if its node is back, or
        // if fencing does not apply to it.
        if live_commit_node.is_some()
            || !down_nodes.contains(&node)
            || !is_failover_guaranteed(state, app, node)
        {
            self.pending_failovers.remove(app);
            return Ok(());
        }
        // Record whether the failover is blocked now: by an election, a second failed node, a lost
        // quorum, or a replacement pod that could not start.
        let blocked_at = self.last_blocked_at.entry(app.to_owned()).or_default();
        let is_electing = self.outages.iter().any(|outage| {
            matches!(outage.host, HostId::Server(_)) && now() <= outage.start + ELECTION_TIMEOUT
        });
        if is_electing
            || down_nodes.len() > 1
            || self.quorum_lost_at == Some(now())
            || !can_start_replacement(&state.objects, app)
        {
            *blocked_at = now();
        }
        let unblocked_at = end_of_scenario_obstacles(state, node)
            .max(*blocked_at)
            .max(down_since);
        // Allow the blocked time twice, because a controller that has failed for 10 s may back off
        // for another 10 s before it retries.
        let back_off = unblocked_at - down_since;
        ensure!(
            now() <= unblocked_at + back_off + FAILOVER_TIMEOUT,
            "{app} commits nowhere else, {:?} after node-{node} went down",
            now() - down_since
        );
        Ok(())
    }
}

/// The latest end of anything with which the scenario can delay a failover from `failed_node`: the
/// scenario's last step, failing container starts, write faults, and other nodes' loss of storage.
fn end_of_scenario_obstacles(state: &State, failed_node: u64) -> Duration {
    let mut latest = state.last_step_at.max(state.starts_fail_until);
    for (_, _, end) in &state.write_faults {
        latest = latest.max(*end);
    }
    for (node, end) in &state.storage_lost_until {
        if *node != failed_node {
            latest = latest.max(*end);
        }
    }
    latest
}

fn is_recent(at: Duration) -> bool {
    now() <= at + RECENT
}

/// Whether the database runs on `node` in a pod that is not being stopped. A stopping pod's
/// replacement may be bound to the dead node, and is then not guaranteed to fail over: fencing
/// covers only the pods that the node had at its last renewal.
fn has_active_pod_on(state: &State, app: &str, node: u64) -> bool {
    state.objects.of_app("Pod", app).any(|pod| {
        let mut runs = state.processes.runs(pod.uid(), database::PROGRAM);
        pod.is_active() && runs.any(|run| run.node == node && !run.is_stopping)
    })
}

/// Whether fencing applies to the database. The database must have opted in, none of its pods may
/// have opted out since, and the Node must still exist, because its Lease is deleted with it.
fn is_failover_guaranteed(state: &State, app: &str, node: u64) -> bool {
    let mut pods = state.objects.of_app("Pod", app);
    apps::manifest_opts_in_to_fencing(app)
        && state.objects.get("Node", &node::name(node)).is_some()
        && !pods.any(|pod| state.opted_out.contains(pod.uid()))
}

/// Whether a replacement pod could start: the quota has room, another node is untainted, and the
/// workload is not deleted, paused or using a broken image.
fn can_start_replacement(objects: &Objects, app: &str) -> bool {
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

/// Checks that the pod with this name has opted in to fencing. Called when a node has fenced the
/// pod, or when the leader is deleting the pod because the node's Lease has expired.
pub fn check_opted_in(state: &State, pod: &str) -> anyhow::Result<()> {
    let object = state.objects.get("Pod", pod);
    // The pod may have been deleted or have opted out since, so its app's manifest counts too.
    ensure!(
        object.is_some_and(|pod| apps::opts_in_to_fencing(pod))
            || apps::manifest_opts_in_to_fencing(apps::of_pod(pod)),
        "{pod} is fenced, and did not opt in"
    );
    Ok(())
}

/// If `change` shows that the leader has fenced a pod, checks that the pod has opted in.
pub fn check_write(state: &State, change: &Change) -> anyhow::Result<()> {
    let pod = &change.object;
    let deleter = state.deleters.get(pod.uid());
    let is_fenced = pod.condition("DisruptionTarget")["reason"] == "DeletionByFencing"
        || deleter.is_some_and(|deleter| deleter == "fencing-controller");
    // `state` no longer has a pod that this change deletes, so check the changed object first.
    if is_fenced && !apps::opts_in_to_fencing(pod) {
        check_opted_in(state, pod.name())?;
    }
    Ok(())
}
