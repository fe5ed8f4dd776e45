//! Changes the kernel's state for Services: loads rules into nftables, and deletes or resets the
//! connections to endpoints that are gone.

pub mod conntrack;
pub mod diff;
#[cfg(test)]
pub mod fake;
pub mod nft;
pub mod outages;
pub mod reset;
