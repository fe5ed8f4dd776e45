//! The traffic reports that a node's Ingress proxy gives to the node's daemon. The two processes
//! communicate through the sockets and files below, in a directory that they share.

use std::net::IpAddr;
use std::time::Duration;

use caravel_api::ObjectName;
use serde::{Deserialize, Serialize};

/// A Unix socket that sends each connection a JSON list of [`Traffic`].
pub const SOCKET: &str = "ingress.sock";
/// A Unix socket that sends each connection one [`Load`] as JSON, as soon as there is a change or
/// after [`LOAD_PERIOD`].
pub const LOAD_SOCKET: &str = "ingress.load.sock";
pub const LOAD_PERIOD: Duration = Duration::from_secs(5);
/// A directory with an empty file for each listening socket of a proxy, named after the socket's
/// inode number.
pub const LISTENERS: &str = "ingress.listeners";

/// The counters of the requests that an Ingress or a Gateway's route has passed to one Service
/// since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// The Service's namespace.
    pub namespace: String,
    /// The name of the Ingress. It is empty if the traffic belongs to a Gateway's route.
    pub ingress: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<Route>,
    pub service: String,
    /// The requests received, including those without a response so far. A proxy of release 0.4
    /// does not report this.
    pub received: u64,
    /// The responses by status class, from 1xx to 5xx.
    pub requests: [u64; 5],
    /// The sum of the times from each request's arrival until its response headers, in seconds.
    pub seconds: f64,
    /// The requests in flight, integrated over time. A request counts until its response or its
    /// WebSocket has ended.
    pub in_flight_seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Route {
    pub name: ObjectName,
    pub is_grpc: bool,
}

/// The autoscaling signals that cannot wait for the next scrape (ADR 62).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// The Services that can scale to zero and have had a request since about the last scrape. Each
    /// has a flag that says whether requests are waiting for the Service to get a pod.
    pub in_use: Vec<(ObjectName, bool)>,
    /// The Services whose traffic has risen sharply since the last report.
    pub risen: Vec<ObjectName>,
    /// The IPs of the pods that have open requests.
    pub busy: Vec<IpAddr>,
}
