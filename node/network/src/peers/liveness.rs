//! Finds the nodes that this node cannot reach, by probes that their kernels answer (ADR 89).

mod detector;
mod icmp;
#[cfg(test)]
mod simulation;
mod tcp;

pub use detector::{Detector, Message, ROUND};
pub use icmp::Icmp;
pub use tcp::Tcp;
