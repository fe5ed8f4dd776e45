//! The protobuf messages of the leader's long poll for changes in a node's load between scrapes
//! (ADR 62). It is a `POST` to [`PATH`].
//!
//! Fields may only be added, because servers and nodes are upgraded one by one.

use std::time::Duration;

use prost::Message;

pub const PATH: &str = "/metrics/changes";
/// A node responds after this time at the latest.
pub const LONGEST_POLL: Duration = Duration::from_secs(15);
/// The size limit of a request and of a response.
pub const MAX_BYTES: usize = 2 << 20;
/// The length limit of each list.
pub const MAX_ITEMS: usize = 4096;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Poll {
    /// The UIDs of the node's pods that are autoscaled by their CPU.
    #[prost(string, repeated, tag = "1")]
    pub pods: Vec<String>,
    /// Requests an immediate response, because the leader has no earlier one or may have missed
    /// one.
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
    /// Services and routes whose traffic has risen. The node has new samples of their series.
    #[prost(message, repeated, tag = "3")]
    pub objects: Vec<Object>,
    /// The addresses of the pods to which the node's proxy has open requests. Every response has
    /// the whole list.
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

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PodRise {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The end of the measurement by the node's clock, in milliseconds since 1970.
    #[prost(int64, tag = "3")]
    pub at: i64,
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
