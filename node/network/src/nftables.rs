//! The building blocks that the nftables rules of Services and NetworkPolicies share.

pub mod ranges;
pub mod syntax;
