//! A node's offline cache: an encrypted copy of the API objects that its pods need, and a read-only API server for that copy (ADR 55).
//!
//! While a server is reachable, [`Recorder`] keeps the [`CacheFile`] current. Without one, the agent, the DNS server and the Ingress
//! proxy are clients of a [`LocalServer`]. Nothing here is ever written back to the cluster.

mod endpoints;
mod file;
mod follow;
mod recorder;
mod routes;
mod server;
mod shares;
mod snapshot;
mod source;
mod trim;

pub use file::{CacheFile, FILE, KEY_FILE, LoadError, Owner};
pub use recorder::Recorder;
pub use routes::Consumer;
pub use server::LocalServer;
pub use snapshot::Snapshot;
