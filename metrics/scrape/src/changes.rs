//! The leader's long poll for changes of load on a node, between scrapes (ADR 62): protobuf, by `POST` to [`PATH`].
//!
//! Fields are only ever added: servers and nodes are upgraded one by one.

use std::time::Duration;

use prost::Message;

pub const PATH: &str = "/metrics/changes";
/// A node responds after this time at the latest.
pub const LONGEST_POLL: Duration = Duration::from_secs(15);
/// Of a request and of a response.
pub const MAX_BYTES: usize = 2 << 20;
/// Of each list.
pub const MAX_ITEMS: usize = 4096;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Poll {
    /// The UIDs of the node's pods that are autoscaled by their CPU.
    #[prost(string, repeated, tag = "1")]
    pub pods: Vec<String>,
    /// The leader has no earlier response, or may have missed one, and wants this one at once.
    #[prost(bool, tag = "2")]
    pub is_first: bool,
    /// When to respond if nothing has changed, up to [`LONGEST_POLL`].
    #[prost(uint32, tag = "3")]
    pub wait_seconds: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Changes {
    /// All Services that can sleep and have had a request in the last seconds. Repeated while there is any.
    #[prost(message, repeated, tag = "1")]
    pub in_use: Vec<ServiceInUse>,
    /// Pods whose CPU usage has risen.
    #[prost(message, repeated, tag = "2")]
    pub pods: Vec<PodRise>,
    /// Services and routes whose traffic has risen. The node has new samples of their series.
    #[prost(message, repeated, tag = "3")]
    pub objects: Vec<Object>,
    /// The addresses of all pods to which the node's proxy has open requests. Repeated while there is any.
    #[prost(string, repeated, tag = "4")]
    pub busy: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ServiceInUse {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether requests wait for a pod.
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
    /// Why the bytes cannot be decoded.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut changes = Self::decode(bytes).map_err(|error| error.to_string())?;
        changes.truncate();
        Ok(changes)
    }

    /// What is dropped here waits for the next scrape.
    pub fn truncate(&mut self) {
        self.in_use.truncate(MAX_ITEMS);
        self.busy.truncate(MAX_ITEMS);
        self.pods.truncate(MAX_ITEMS);
        self.objects.truncate(MAX_ITEMS);
    }
}
