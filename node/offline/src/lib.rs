//! A node's offline cache: an encrypted copy of the API objects that its pods need, and a read-only API server for that copy (ADR 55).
//!
//! While an API server is reachable, [`Recorder`] keeps the [`CacheFile`] current. While no API
//! server is reachable, the node agent, the DNS server and the Ingress proxy read from a
//! [`LocalServer`] instead. Nothing in the cache is ever written back to the cluster.
//!
//! A *source* is something to cache: a list, a single object, a token, or a streaming endpoint such
//! as the one for NetworkPolicies. Its objects form one *section* of the [`Snapshot`], keyed by the
//! source's API path.
//!
//! ```text
//! /api/v1/pods                          {"shop/db-0": ..., "shop/web": ...}
//! /api/v1/namespaces/shop/secrets/tls   {"shop/tls": ...}
//! /api/v1/namespaces/shop/secrets/old   {}   (known not to exist)
//! ```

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
