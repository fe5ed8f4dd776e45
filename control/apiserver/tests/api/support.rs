//! Clients and counters that the tests of the API server share.

pub mod allocations;
pub mod ask;
pub mod served;
