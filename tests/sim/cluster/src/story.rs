//! A *story* is the script of one simulated run: everything that users do, and all faults. Its text
//! has one JSON line for the setup, and one for each step.
//!
//! An `app` is the name of a test application in `apps.yaml`. `seconds` is how long an operation or
//! a fault lasts. A pod that is *fenced* has opted in to be stopped when its node cannot renew its
//! Lease, so that the pod can safely be started elsewhere.

pub mod generate;
mod parse;
pub mod play;
pub mod script;
pub mod search;
pub mod shrink;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::host::HostId;
use script::{Expectation, Write};

pub const NODES: u64 = 5;
/// The message of [`Fault::Panic`], the only panic that a run tolerates.
pub const INJECTED_MESSAGE: &str = "injected by a test";

#[derive(Clone, Debug, PartialEq)]
pub struct Story {
    pub setup: Setup,
    /// Each step, with the second at which it begins.
    pub steps: Vec<(u64, Step)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// The seed decides everything that the steps leave open, such as delays and generated names.
    pub seed: u64,
    pub servers: u64,
    /// If set, the run has a deliberate defect that this invariant must catch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sabotage: Option<Invariant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Invariant {
    /// A rollout leaves as many ready pods as its strategy requires.
    Rollout,
    /// A Deployment stays within its surge, and a Job within its parallelism.
    Surge,
    /// A drain respects the PodDisruptionBudget.
    Drain,
    /// No two running pods have the same name or address.
    Identity,
    /// A pod's status matches its processes.
    Lifecycle,
    /// A Job counts each pod once.
    JobCount,
    /// No address, port or exclusive volume is given to two objects.
    Exclusive,
    /// The pods stay within the ResourceQuota.
    Quota,
    /// No pod is evicted before its toleration has expired.
    Eviction,
    /// A test database never runs twice at once.
    SingleWriter,
    /// A test database never loses an acknowledged commit.
    Durability,
    /// A fenced database moves to another node in time.
    Failover,
    /// Fencing never stops a pod that has not opted in.
    Bystander,
    /// Fencing never stops a pod while its node is able to renew its Lease.
    NeedlessFencing,
    /// After the faults, every workload reaches its spec.
    Convergence,
    /// Once the workloads have converged, the cluster stops writing.
    Quiet,
    /// Deleted applications leave nothing behind.
    Leak,
    /// The story's own assertions hold.
    Expectation,
    /// No task panics and no daemon exits, except through an injected panic.
    Panic,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Step {
    User(Operation),
    Fault(Fault),
    /// Delays the next step until the cluster has made `writes` more writes, or for ten seconds at
    /// most.
    Wait {
        writes: u64,
    },
    /// A write of an API object that the story spells out.
    Write(Write),
    /// An assertion about the cluster's state.
    Expect(Expectation),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "user")]
pub enum Operation {
    Create {
        app: String,
    },
    Delete {
        app: String,
        propagation: String,
    },
    Scale {
        app: String,
        replicas: i64,
    },
    RollOut {
        app: String,
        image: String,
    },
    /// Pauses a Deployment, or suspends a Job or a CronJob.
    Suspend {
        app: String,
        seconds: u64,
    },
    DeletePod {
        app: String,
    },
    /// Makes an admission policy refuse the deletion of the application's finished Jobs.
    Protect {
        app: String,
    },
    /// Removes the annotation that opts in to fencing from the application's pods, and later
    /// restores the annotation.
    OptOut {
        app: String,
        seconds: u64,
    },
    /// Sets the traffic of the autoscaled application to the amount that `pods` pods can serve.
    Load {
        pods: i64,
    },
    /// Sets the namespace's quota of pods.
    Quota {
        pods: i64,
    },
    Drain {
        node: u64,
        seconds: u64,
    },
    Taint {
        node: u64,
        seconds: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "fault")]
pub enum Fault {
    /// The host loses power, and boots again after `seconds`.
    Crash { host: Victim, seconds: u64 },
    /// The machine dies, and its Node is deleted. The machine joins again once its pods have been
    /// removed.
    Replace { node: u64 },
    /// The node stops its pods and powers off, and boots again after `seconds`.
    Shutdown { node: u64, seconds: u64 },
    /// The daemon is killed, and starts again after `seconds`. A node's containers keep running.
    Kill { host: Victim, seconds: u64 },
    /// One of the daemon's supervised loops panics. `component` is the loop's index, modulo the
    /// number of loops.
    Panic { host: Victim, component: usize },
    /// One of the application's processes exits with an error.
    Exit { app: String },
    /// One of the application's processes fails its probes, and does no more work.
    Hang { app: String },
    /// Half of all container starts fail or time out.
    Starts { seconds: u64 },
    /// The container runtime misbehaves. With `hangs`, reading a container's state hangs. Without
    /// `hangs`, reading the state panics, and listing the containers fails.
    Runtime {
        node: u64,
        hangs: bool,
        seconds: u64,
    },
    /// The machine has almost no free memory.
    Pressure { node: u64, seconds: u64 },
    /// The daemon is frozen. A node's containers keep running.
    Pause { host: Victim, seconds: u64 },
    /// The host is partitioned from all others. With `one_way`, only its incoming messages are
    /// lost.
    Cut {
        host: Victim,
        one_way: bool,
        seconds: u64,
    },
    /// The node cannot reach the shared file system. `Cut` does not affect that connection.
    Storage { host: Victim, seconds: u64 },
    /// From now on, the host's wall clock is `ahead` by this many seconds.
    Clock { host: Victim, ahead: i64 },
    /// Half of the API writes `of` some writers `are` slow, refused or lost. `of` is a part of a
    /// controller's name, `lease` for the nodes' Lease renewals, or `kubelet` for their other
    /// writes.
    Writes {
        of: String,
        are: WriteFault,
        seconds: u64,
    },
}

/// The servers or nodes that a fault affects.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Victim {
    Leader,
    AllServers,
    /// The node of the pod or the PersistentVolumeClaim that was written last.
    BusyNode,
    /// The node of one of this application's unfinished pods.
    NodeOf(String),
    #[serde(untagged)]
    Host(HostId),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteFault {
    Slow,
    Refused,
    RequestLost,
    ResponseLost,
}

impl WriteFault {
    pub const ALL: [Self; 4] = [
        Self::Slow,
        Self::Refused,
        Self::RequestLost,
        Self::ResponseLost,
    ];
}

impl fmt::Display for Story {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let setup = serde_json::to_string(&self.setup).map_err(|_| fmt::Error)?;
        writeln!(out, "{setup}")?;
        for step in &self.steps {
            let line = serde_json::to_string(step).map_err(|_| fmt::Error)?;
            writeln!(out, "{line}")?;
        }
        Ok(())
    }
}
