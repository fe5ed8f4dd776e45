//! The CPU and memory usage of nodes, pods and containers, from the nodes' `/metrics/resource`. It
//! keeps the last sample, and the CPU rate since the previous one. Upstream: metrics-server's
//! pkg/scraper/client/resource and pkg/storage.
//!
//! `decode` parses a response, and `series` computes rates. [`Usages`] holds one [`Window`] for
//! each node, which is the usage of that node and its pods as of its latest scrape.

mod decode;
mod history;
mod series;
mod usages;

pub use history::Sample;
pub use series::Usage;
pub use usages::{ContainerUsage, Usages, Window};
