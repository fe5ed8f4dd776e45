//! A story is everything that users and faults do in one run. Its text is one JSON line for the setup, and one for each step.

mod parse;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::host::HostId;
use crate::script::{Expectation, Write};

pub const NODES: u64 = 5;
/// The message of [`Fault::Panic`], the only panic that a run tolerates.
pub const INJECTED: &str = "injected by a test";

#[derive(Clone, Debug, PartialEq)]
pub struct Story {
    pub setup: Setup,
    /// Each step, with the second at which it begins.
    pub steps: Vec<(u64, Step)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// It decides all that the steps leave open, such as delays and generated names.
    pub seed: u64,
    pub servers: u64,
    /// A deliberate defect that this invariant must catch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sabotage: Option<Invariant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Invariant {
    Rollout,
    Surge,
    Drain,
    Identity,
    Lifecycle,
    JobCount,
    Exclusive,
    Quota,
    Eviction,
    SingleWriter,
    Durability,
    Failover,
    Bystander,
    NeedlessFencing,
    Convergence,
    Quiet,
    Leak,
    Expectation,
    Panic,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Step {
    User(Operation),
    Fault(Fault),
    /// Delays the next step until just after this many more writes, but for ten seconds at most.
    Wait {
        writes: u64,
    },
    Write(Write),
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
    /// Has an admission policy refuse the deletion of the application's finished Jobs.
    Protect {
        app: String,
    },
    /// Removes the fencing annotation from the application's pods for this time.
    OptOut {
        app: String,
        seconds: u64,
    },
    Load {
        pods: i64,
    },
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
    /// The host loses power, and boots again after this time.
    Crash {
        host: Victim,
        seconds: u64,
    },
    /// The machine dies and its Node is deleted. It joins again when its pods are gone.
    Replace {
        node: u64,
    },
    /// The node stops its pods and powers off, and boots again after this time.
    Shutdown {
        node: u64,
        seconds: u64,
    },
    /// The daemon is killed, and starts again after this time. A node's containers go on.
    Kill {
        host: Victim,
        seconds: u64,
    },
    /// One of the daemon's components panics. The number is its place in the list, counted around.
    Panic {
        host: Victim,
        component: usize,
    },
    /// One of the application's processes exits with an error.
    Exit {
        app: String,
    },
    /// One of the application's processes fails its probes, and does no more work.
    Hang {
        app: String,
    },
    /// Half of all starts of containers fail or time out.
    Starts {
        seconds: u64,
    },
    /// Reading a container's state hangs, or else it panics and listing the containers fails.
    Runtime {
        node: u64,
        hangs: bool,
        seconds: u64,
    },
    /// The machine has almost no free memory.
    Pressure {
        node: u64,
        seconds: u64,
    },
    /// The daemon is frozen. Containers go on.
    Pause {
        host: Victim,
        seconds: u64,
    },
    /// The host loses its links, or only its incoming messages.
    Cut {
        host: Victim,
        one_way: bool,
        seconds: u64,
    },
    /// The node cannot reach the shared file system. A cut alone leaves that link.
    Storage {
        host: Victim,
        seconds: u64,
    },
    Clock {
        host: Victim,
        ahead: i64,
    },
    /// It affects half of the writes of the controllers whose name contains `of`. Nodes have the name `kubelet`,
    /// and `lease` for their renewals.
    Writes {
        of: String,
        are: WriteFault,
        seconds: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Victim {
    Leader,
    AllServers,
    /// The node of the pod or the claim that was written last.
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
        let setup = serde_json::to_string(&self.setup);
        let mut lines = [setup]
            .into_iter()
            .chain(self.steps.iter().map(serde_json::to_string));
        lines.try_for_each(|line| writeln!(out, "{}", line.or(Err(fmt::Error))?))
    }
}
