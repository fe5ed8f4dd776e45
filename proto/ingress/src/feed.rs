//! The stream by which a node gets the certificates of the routing table, one JSON line for each [`Update`].

use std::time::Duration;

use caravel_api::ObjectName;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/caravel/v1/ingress-certificates";
/// An idle stream repeats [`Update::Synced`] this often.
pub const HEARTBEAT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Update {
    /// Both are PEM, or empty if the Secret has nothing usable.
    Secret {
        name: ObjectName,
        chain: String,
        key: String,
    },
    Removed(ObjectName),
    /// Everything has been sent. At the first one, the node forgets what this stream has not named.
    Synced,
}
