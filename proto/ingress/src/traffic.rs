//! What a node's proxy tells the node's daemon, through files in the directory that both run in.

use serde::{Deserialize, Serialize};

/// A Unix socket that answers each connection with a JSON list of [`Traffic`].
pub const SOCKET: &str = "ingress.sock";
/// A directory with an empty file for each listening socket of a proxy, named after its inode.
pub const LISTENERS: &str = "ingress.listeners";

/// The requests that an Ingress has routed to one Service since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    pub namespace: String,
    pub ingress: String,
    pub service: String,
    /// By the first digit of the status, from 1xx to 5xx.
    pub requests: [u64; 5],
    /// Until the head of each response, summed.
    pub seconds: f64,
}
