//! The deadlines until which fenced pods may run (ADR 90). The daemon writes them as files, which
//! each container's shim (its supervising process) and the enforcers read.
//!
//! A *fenced* pod may run only while its node renews its Lease, and each renewal extends the pod's
//! deadline. An *enforcer* is a process outside the daemon that stops the pod at its deadline and
//! then confirms the stop in a file. A [`Term`] says where the pod stands relative to its deadline:
//!
//! ```text
//! deadline 40, now 25                    Valid
//! deadline 40, now 41                    Expired
//! deadline 40, stop confirmed for 40     Stopped
//! ```
//!
//! The files are in the run directory, which a reboot clears. That matters because a deadline is a
//! time since boot.
#![allow(unsafe_code)]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::disk::paths::{read_json, safe_name, write_atomic};

/// The error message of a container whose pod's deadline passed while it was starting.
pub(crate) const EXPIRED_MESSAGE: &str = "the node's lease has expired";

/// Reads `CLOCK_BOOTTIME`, which cannot be set, is the same in all processes, and keeps counting while the machine is suspended.
pub fn now() -> Duration {
    let mut time = nix::sys::time::TimeSpec::new(0, 0);
    // SAFETY: the pointer is to one timespec. With a valid clock and pointer, the call cannot fail.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, time.as_mut()) };
    time.into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Term {
    Valid(Duration),
    /// The pod must stop, and no enforcer has confirmed a stop for this deadline.
    Expired(Duration),
    Stopped,
}

impl Term {
    /// `stopped_for` is the deadline for which an enforcer has confirmed a stop. If that is a
    /// different deadline, the term is `Expired`: the deadline was moved while the enforcer was
    /// stopping the pod, so the pod may be partly stopped, or may even have restarted.
    fn at(now: Duration, deadline: Duration, stopped_for: Option<Duration>) -> Self {
        match stopped_for {
            None if now < deadline => Self::Valid(deadline),
            Some(stopped) if stopped == deadline => Self::Stopped,
            _ => Self::Expired(deadline),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Deadlines {
    deadlines: PathBuf,
    stopped: PathBuf,
}

impl Deadlines {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            deadlines: run_dir.join("fencing/deadlines"),
            stopped: run_dir.join("fencing/stopped"),
        }
    }

    /// The pod's term, or `None` if it is not fenced. A deadline that cannot be read counts as expired.
    pub fn term(&self, uid: &str) -> Option<Term> {
        let deadline = match read_json(&self.deadlines.join(uid)) {
            Ok(Some(deadline)) => deadline,
            Ok(None) => return None,
            Err(_) => Duration::ZERO,
        };
        let stopped_for = read_json(&self.stopped.join(uid)).unwrap_or_default();
        Some(Term::at(now(), deadline, stopped_for))
    }

    pub(crate) fn allows(&self, uid: &str) -> bool {
        matches!(self.term(uid), None | Some(Term::Valid(_)))
    }

    /// Lists the UID and the term of every fenced pod.
    pub fn all(&self) -> io::Result<Vec<(String, Term)>> {
        let entries = match std::fs::read_dir(&self.deadlines) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut terms = Vec::new();
        for entry in entries {
            let uid = entry?.file_name().to_string_lossy().into_owned();
            if safe_name(&uid) {
                terms.extend(self.term(&uid).map(|term| (uid, term)));
            }
        }
        terms.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(terms)
    }

    /// Moves the deadline. A pod that was stopped still may not run again; see [`Self::grant`].
    pub fn set(&self, uid: &str, deadline: Duration) -> io::Result<()> {
        write(&self.deadlines, uid, deadline)
    }

    /// Sets a deadline and forgets any confirmed stop, so that a stopped pod may run again.
    pub fn grant(&self, uid: &str, deadline: Duration) -> io::Result<()> {
        // Remove the confirmation first. If the deadline were set first, an enforcer could see the
        // new deadline with the old confirmation, treat the pod as expired, and confirm a stop for
        // the new deadline after the pod has started.
        remove(&self.stopped.join(uid))?;
        self.set(uid, deadline)
    }

    pub fn confirm_stop(&self, uid: &str, deadline: Duration) -> io::Result<()> {
        write(&self.stopped, uid, deadline)
    }

    pub fn remove(&self, uid: &str) -> io::Result<()> {
        remove(&self.deadlines.join(uid))?;
        remove(&self.stopped.join(uid))
    }
}

fn write(directory: &Path, uid: &str, time: Duration) -> io::Result<()> {
    if !safe_name(uid) {
        return Err(ErrorKind::InvalidFilename.into());
    }
    std::fs::create_dir_all(directory)?;
    write_atomic(&directory.join(uid), &serde_json::to_vec(&time)?)
}

fn remove(path: &Path) -> io::Result<()> {
    match caravel_host::files::remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_counts_only_for_its_own_deadline() {
        let at = Duration::from_secs;
        // The deadline is second 10 in every case.
        for (now, stopped_for, expected) in [
            (9, None, Term::Valid(at(10))),
            (10, None, Term::Expired(at(10))),
            (11, Some(10), Term::Stopped),
            (9, Some(8), Term::Expired(at(10))),
            (11, Some(8), Term::Expired(at(10))),
        ] {
            assert_eq!(Term::at(at(now), at(10), stopped_for.map(at)), expected);
        }
    }
}
