//! Shared test support: histories of client operations, a linearizability checker, and reports of
//! skipped tests.

pub mod history;
pub mod linear;
pub mod skip;
