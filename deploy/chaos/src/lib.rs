//! `caravel lab chaos` injects faults into the hosts of a lab, one at a time, and reports whether
//! an application survives (ADR 109).
//!
//! - A *lab* is a whole cluster on one machine, whose hosts are Linux namespaces.
//! - A *check* is one request or one run of a command, which shows whether the application works.
//! - A *step* is one fault on one host. The *schedule* lists the steps of a run.
//! - An *episode* is a step as it happened: the checks pass, the fault is injected, kept for
//!   a while and repaired, and the lab recovers, or *settles*.
//! - A *gap* lasts from the start of a failed check until the next check has passed.
//!
//! Times are in seconds. In a report, they count from the injection of the episode's fault.
//!
//! [`run`], `episode`, [`injection`], `check` and `cluster` act on the lab. Every other module is pure.

mod changes;
mod check;
mod cluster;
mod episode;
pub mod fault;
pub mod injection;
pub mod options;
mod prediction;
mod recording;
pub mod report;
pub mod run;
mod schedule;
mod snapshot;
mod statistics;
pub mod verdict;
