//! What a node's proxy tells the node's daemon, through files in the directory that both run in.

use std::net::IpAddr;
use std::time::Duration;

use caravel_api::ObjectName;
use serde::{Deserialize, Serialize};

/// A Unix socket that answers each connection with a JSON list of [`Traffic`].
pub const SOCKET: &str = "ingress.sock";
/// A Unix socket that sends each connection one [`Load`] as JSON, when there is news or after [`LOAD_PERIOD`].
pub const LOAD_SOCKET: &str = "ingress.load.sock";
pub const LOAD_PERIOD: Duration = Duration::from_secs(5);
/// A directory with an empty file for each listening socket of a proxy, named after its inode.
pub const LISTENERS: &str = "ingress.listeners";

/// The requests that an Ingress or a Gateway's route has passed to one Service since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Of the Service.
    pub namespace: String,
    /// Empty for a route.
    pub ingress: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<Route>,
    pub service: String,
    /// Including those without a response so far. A proxy of release 0.4 sends none.
    pub received: u64,
    /// By the first digit of the status, from 1xx to 5xx.
    pub requests: [u64; 5],
    /// Until the head of each response, summed.
    pub seconds: f64,
    /// The requests in flight, integrated over time. A request counts until its response or its WebSocket has ended.
    pub in_flight_seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Route {
    pub name: ObjectName,
    pub is_grpc: bool,
}

/// What cannot wait for the next scrape (ADR 62).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// The Services that can sleep and have had a request since about the last scrape, and whether requests wait for a pod.
    pub in_use: Vec<(ObjectName, bool)>,
    /// The Services whose traffic has risen sharply since the last report.
    pub risen: Vec<ObjectName>,
    /// The pods that have open requests.
    pub busy: Vec<IpAddr>,
}
