//! Finds the objects whose actual state differs from the desired one, for `caravel doctor` and the web UI's Overview (ADR 88).
//!
//! A *diagnosis* is a pure function of a snapshot, the time, and the permissions of the *viewer*, the user who
//! requested it. Its result is a list of *findings*, at most one for each object. A change that is still in progress is
//! not a finding.

mod checks;
mod events;
pub mod failure;
mod object;
mod report;
mod scan;
#[cfg(test)]
mod tests;

pub use checks::backups;
pub use report::{Finding, Fix, Reference, Report, Severity};
pub use scan::{BuiltIns, Certificate, Request};

/// Runs all checks. Blocks while it reads up to 256 MiB of JSON.
pub fn diagnose(snapshot: &caravel_store::Snapshot, request: &Request<'_>) -> Report {
    let catalog = snapshot.catalog();
    let scan = scan::Scan::new(snapshot, &catalog, request);
    // Only the first finding about an object is kept, so the specific checks come before the general ones.
    checks::conditions::check_nodes(&scan);
    let pods = checks::pods::Pods::read(&scan);
    let unready_labels = checks::workloads::check(&scan, &pods);
    checks::jobs::check(&scan, &pods);
    pods.check(&scan);
    checks::storage::check(&scan);
    checks::ingresses::check_refused(&scan);
    checks::network::check(&scan, &pods, &unready_labels);
    checks::certificates::check(&scan);
    checks::ingresses::check_degraded(&scan);
    checks::k3s::check(&scan);
    checks::bindings::check(&scan);
    checks::conditions::check_all_kinds(&scan);
    checks::warnings::check(&scan, &pods.in_transition);
    scan.finish()
}
