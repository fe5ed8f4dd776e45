//! The store through its public API. These tests are one program, because each program compiles Raft again.
#![allow(clippy::disallowed_methods)]

mod contract;
mod large_objects;
mod levels;
mod reclaim;
mod restart;
mod rotation;
