//! Tests over a whole API server, in one program so that it is linked once.
#![allow(clippy::disallowed_methods)]

mod admission;
mod aggregation;
mod ask;
mod audit;
mod computed;
mod earlier_releases;
mod faults;
mod go_keys;
mod indexes;
mod kinds;
mod leases;
mod metrics;
mod policies;
mod protobuf;
mod requests;
mod revocation;
mod rights;
mod served;
mod server;
mod shares;
mod writes;
