//! Finds the objects whose actual state differs from the desired one, for `caravel doctor` and the web UI's Overview (ADR 88).
//!
//! A *diagnosis* is a pure function of a snapshot, the time, and the permissions of the *viewer*, the user who
//! requested it. Its result is a list of *findings*, at most one for each object. A change that is still in progress is
//! not a finding.

pub mod backups;
mod bindings;
mod certificates;
mod conditions;
mod events;
pub mod failure;
mod ingresses;
mod jobs;
mod k3s;
mod network;
mod object;
mod pods;
mod report;
mod scan;
mod storage;
#[cfg(test)]
mod tests;
mod warnings;
mod workloads;

pub use report::{Finding, Fix, Reference, Report, Severity};
pub use scan::{BuiltIns, Certificate, Request};

/// Blocks while it reads up to 256 MiB of JSON.
pub fn diagnose(snapshot: &caravel_store::Snapshot, request: &Request<'_>) -> Report {
    let catalog = snapshot.catalog();
    let scan = scan::Scan::new(snapshot, &catalog, request);
    // Only the first finding about an object is kept, so the specific checks come before the general ones.
    conditions::check_nodes(&scan);
    let pods = pods::Pods::read(&scan);
    let idle_templates = workloads::check(&scan, &pods);
    jobs::check(&scan, &pods);
    pods.check(&scan);
    storage::check(&scan);
    ingresses::check_refused(&scan);
    network::check(&scan, &pods, &idle_templates);
    certificates::check(&scan);
    ingresses::check_degraded(&scan);
    k3s::check(&scan);
    bindings::check(&scan);
    conditions::check_all_kinds(&scan);
    warnings::check(&scan, &pods.in_transition);
    scan.finish()
}
