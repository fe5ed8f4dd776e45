//! The protobuf messages by which a node tells the control plane's leader about changes in load
//! between two scrapes, so that the autoscaler can react sooner (ADR 62).
//!
//! The leader sends a [`Poll`] as a `POST` to [`PATH`]. It is a long poll: the node responds with
//! [`Changes`] when it has something to report, or when the wait has expired.
//!
//! Fields may only be added, because servers and nodes are upgraded one by one.

use std::time::Duration;

use prost::Message;

pub const PATH: &str = "/metrics/changes";
/// A node responds after this time at the latest.
pub const LONGEST_POLL: Duration = Duration::from_secs(15);
/// The size limit of a request and of a response.
pub const MAX_BYTES: usize = 2 << 20;
/// The maximum length of each list in a message.
pub const MAX_ITEMS: usize = 4096;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Poll {
    /// The UIDs of the node's pods that are autoscaled by their CPU.
    #[prost(string, repeated, tag = "1")]
    pub pods: Vec<String>,
    /// Whether the node should respond immediately. The leader sets it if it has no earlier
    /// response from this node, or may have missed one.
    #[prost(bool, tag = "2")]
    pub is_first: bool,
    /// How long to wait if nothing changes, up to [`LONGEST_POLL`].
    #[prost(uint32, tag = "3")]
    pub wait_seconds: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Changes {
    /// The Services that can scale to zero and had a request in the last seconds. Every response
    /// has the whole list.
    #[prost(message, repeated, tag = "1")]
    pub in_use: Vec<ServiceInUse>,
    /// Pods whose CPU usage has risen.
    #[prost(message, repeated, tag = "2")]
    pub pods: Vec<PodRise>,
    /// The Services and routes whose traffic through the node's proxy has risen. The node has new
    /// samples of their metrics, which the leader can scrape.
    #[prost(message, repeated, tag = "3")]
    pub objects: Vec<Object>,
    /// The addresses of the pods to which the node's Ingress proxy has open requests. Every
    /// response has the whole list.
    #[prost(string, repeated, tag = "4")]
    pub busy: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ServiceInUse {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether requests are waiting for a pod.
    #[prost(bool, tag = "3")]
    pub is_waiting: bool,
}

/// A measurement of the CPU usage of a pod's containers, taken after that usage rose sharply.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PodRise {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The end of the measurement by the node's clock, in milliseconds since 1970.
    #[prost(int64, tag = "3")]
    pub at: i64,
    /// The duration of the measurement.
    #[prost(uint32, tag = "4")]
    pub window_ms: u32,
    #[prost(message, repeated, tag = "5")]
    pub containers: Vec<ContainerCpu>,
}

/// A container's CPU counter in nanoseconds, at the start and the end of a measurement.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ContainerCpu {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint64, tag = "2")]
    pub before: u64,
    #[prost(uint64, tag = "3")]
    pub after: u64,
}

/// A reference to a Service or a route.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Object {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub kind: String,
    #[prost(string, tag = "3")]
    pub name: String,
}

impl Poll {
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Changes {
    /// # Errors
    /// The bytes are not a valid message.
    pub fn parse(bytes: &[u8]) -> Result<Self, prost::DecodeError> {
        let mut changes = Self::decode(bytes)?;
        changes.truncate();
        Ok(changes)
    }

    /// Truncates each list to [`MAX_ITEMS`]. Dropped changes are picked up by the next scrape.
    pub fn truncate(&mut self) {
        self.in_use.truncate(MAX_ITEMS);
        self.busy.truncate(MAX_ITEMS);
        self.pods.truncate(MAX_ITEMS);
        self.objects.truncate(MAX_ITEMS);
    }
}
