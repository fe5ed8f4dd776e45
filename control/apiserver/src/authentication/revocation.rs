//! Refuses the credentials of revoked machines, and aborts their open requests (ADR 74).
//!
//! A *machine* is a node name together with the UID in its credentials. Revoking a node name stores
//! a new random UID for that name. From then on, credentials for that name are refused unless they
//! carry the new UID, which a machine gets only by joining the cluster again.

use crate::connection::streams::Revocable;
use caravel_auth::UserInfo;
use caravel_auth::revocation::{Machine, Revoked, key};
use caravel_store::Snapshot;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio_util::sync::CancellationToken;

/// The UID that the credentials of this node must carry. `None` if its name was never revoked.
#[must_use]
pub fn machine_uid(snapshot: &Snapshot, node: &str) -> Option<String> {
    Some(snapshot.entry(&key(node))?.meta.uid.to_string())
}

/// Returns the machine that the user's credential was issued to, if any.
///
/// # Errors
/// Fails if that machine has been revoked.
pub fn check(snapshot: &Snapshot, user: &UserInfo) -> Result<Option<Machine>, Revoked> {
    let machine = Machine::of(user);
    if let Some(machine) = &machine {
        check_machine(snapshot, machine)?;
    }
    Ok(machine)
}

fn check_machine(snapshot: &Snapshot, machine: &Machine) -> Result<(), Revoked> {
    machine.check(machine_uid(snapshot, &machine.node).as_deref())
}

/// The open requests of each machine. A request is represented by the `CancellationToken` that
/// aborts it.
#[derive(Default)]
pub(crate) struct OpenRequests(Mutex<HashMap<Machine, Vec<Weak<CancellationToken>>>>);

impl OpenRequests {
    /// Registers a request. It stays registered for as long as the returned handle exists.
    pub(crate) fn add(&self, machine: Machine, abort: CancellationToken) -> Revocable {
        let request = Arc::new(abort);
        let weak = Arc::downgrade(&request);
        self.0.lock().entry(machine).or_default().push(weak);
        request
    }

    /// Aborts the requests of revoked machines, and forgets all requests that have finished.
    pub(crate) fn sweep(&self, snapshot: &Snapshot) {
        self.0.lock().retain(|machine, requests| {
            if check_machine(snapshot, machine).is_err() {
                for request in requests.iter().filter_map(Weak::upgrade) {
                    request.cancel();
                }
            }
            requests.retain(|request| request.strong_count() > 0);
            !requests.is_empty()
        });
    }
}
