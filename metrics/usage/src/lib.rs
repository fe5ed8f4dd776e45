//! What nodes, pods and containers use: read from the nodes' `/metrics/resource`, kept as the last sample and the rate since the one
//! before. Upstream: metrics-server's pkg/scraper/client/resource and pkg/storage.
//!
//! `decode` reads an answer, `series` makes rates (both pure), [`Usages`] holds one [`Window`] for each node.

mod decode;
mod history;
mod series;
mod usages;

pub use history::Sample;
pub use series::Usage;
pub use usages::{ContainerUsage, Usages, Window};
