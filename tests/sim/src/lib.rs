//! The parts that the Raft simulation (this crate's binary) shares with the simulation of a whole
//! cluster (`cluster/`): seeded randomness, and the trace of a run.

pub mod entropy;
pub mod trace;
