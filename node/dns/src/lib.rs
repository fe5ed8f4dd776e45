//! The cluster's DNS server: one process on every node, which serves that node's pods.
//!
//! The server follows the Kubernetes DNS specification (schema version 1.1.0) for names under the
//! cluster domain, and CoreDNS's default configuration for other names. It keeps running when the
//! node daemon stops, and serves the last known state while no API server is reachable. It binds
//! with SO_REUSEPORT, so that a new process can take over without a gap.
//!
//! A query arrives in `server` and is parsed by `message`. `resolver` then answers it from the
//! local names (`lookup`), from the `cache`, or from an upstream nameserver (`forward`).

mod cache;
mod flights;
mod forward;
mod hosts;
mod lookup;
mod message;
mod metrics;
mod quota;
mod records;
mod resolver;
mod server;
mod settings;
mod socket;
mod source;
mod spawn;
#[cfg(test)]
mod tests;
mod zone;

pub use forward::Nameservers;
pub use lookup::{Lookup, View};
pub use message::{Reply, Request, Transport};
pub use server::{DnsConfig, DnsError, run};
pub use settings::{CONFIG_MAP, Settings};
pub use socket::listener;
pub use source::Status;
pub use zone::{Answer, Data, QueryType, Zone};
