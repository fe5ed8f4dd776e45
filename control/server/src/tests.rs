//! Tests of an assembled server. `tests/sim/cluster` runs whole clusters under faults.

mod components;
mod datastore;
mod overload;
