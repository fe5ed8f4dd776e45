//! The times until which fenced pods may run (ADR 90): files that the daemon writes, and that shims and enforcers read.
//!
//! They are in the run directory, and so never outlive the clock that they refer to.
#![allow(unsafe_code)]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::paths::{read_json, safe_name, write_atomic};

/// The message of a container whose start was overtaken by its pod's deadline.
pub(crate) const EXPIRED: &str = "the node's lease has expired";

/// `CLOCK_BOOTTIME`, which cannot be set, is the same in all processes, and counts while the machine sleeps.
pub fn now() -> Duration {
    let mut time = nix::sys::time::TimeSpec::new(0, 0);
    // SAFETY: the pointer is to one timespec. With a valid clock and pointer, the call cannot fail.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, time.as_mut()) };
    time.into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Term {
    Valid(Duration),
    /// The pod must stop, and no enforcer has confirmed that for this deadline.
    Expired(Duration),
    Stopped,
}

impl Term {
    /// A pod that was stopped for another deadline was extended, or even restarted, while an enforcer was at work.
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

    /// `None` for a pod that is not fenced. A deadline that cannot be read has expired.
    pub fn term(&self, uid: &str) -> Option<Term> {
        let deadline = read_json(&self.deadlines.join(uid)).unwrap_or(Some(Duration::ZERO))?;
        let stopped_for = read_json(&self.stopped.join(uid)).unwrap_or_default();
        Some(Term::at(now(), deadline, stopped_for))
    }

    pub(crate) fn allows(&self, uid: &str) -> bool {
        matches!(self.term(uid), None | Some(Term::Valid(_)))
    }

    /// The terms by pod UID.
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

    /// Moves the deadline. That does not revive a pod that was stopped.
    pub fn set(&self, uid: &str, deadline: Duration) -> io::Result<()> {
        write(&self.deadlines, uid, deadline)
    }

    /// Begins a new term.
    pub fn grant(&self, uid: &str, deadline: Duration) -> io::Result<()> {
        // In the other order, an enforcer could confirm a stop for the new deadline after the pod has started.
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
