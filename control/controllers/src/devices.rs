//! Dynamic resource allocation: the lifecycle of ResourceClaims, and eviction for device taints. The scheduler allocates.

pub mod claims;
pub mod eviction;
pub mod pod_claims;
pub mod release;
pub mod taints;

#[cfg(test)]
mod tests;
