//! Tests that bound what a request or a client can cost the server.

pub mod costs;
pub mod faults;
pub mod leases;
pub mod shares;
