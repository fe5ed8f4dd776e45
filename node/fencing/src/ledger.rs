//! The ledger, which tracks the fenced pods of this node. A *fenced* pod has opted in to run only
//! while its node keeps renewing its Lease.
//!
//! Each renewal lists the fenced pods in the Lease, and extends their deadlines. If the renewals
//! stop, a process outside the daemon, the *enforcer*, kills each pod at its deadline, and the
//! control plane lets the pods run elsewhere. A pod's [`Permit`] to run changes as follows:
//!
//! ```text
//! the pod opts in                                                        Unconfirmed
//! a renewal succeeds, and the API server confirms that it belongs here   Granted
//! its deadline passes without a renewal                                  Expired
//! the enforcer has killed it                                             Stopped
//! a renewal succeeds, and the API server confirms the pod again          Granted
//! ```
//!
//! A pod that the Lease lists must never run here without a deadline, even after a reboot or a lost
//! response. So the pod gets a deadline and a record on disk before it is first listed. Both stay
//! until the pod has released its volumes, or has opted out and is no longer listed.

mod renewal;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_host::files;
use caravel_runtime::deadlines::{Deadlines, Term, now};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::settings::Settings;
pub use renewal::Renewal;

/// The directory of the records, in the node's data directory. A record is a file that is named by
/// the pod's UID and contains `NAMESPACE/NAME`.
const DIRECTORY: &str = "fencing";

/// Whether a pod may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Permit {
    #[default]
    NotFenced,
    Granted,
    /// The pod is not yet confirmed to belong to this node. Running containers may continue, but
    /// none may start.
    Unconfirmed,
    /// The deadline has passed, and an enforcer is stopping the pod. Its volumes must not be
    /// unmounted yet, because that would flush pending writes to a volume that another node may be
    /// using.
    Expired,
    /// An enforcer has killed the pod, and has discarded its pending writes.
    Stopped,
}

impl Permit {
    pub fn allows_starts(self) -> bool {
        matches!(self, Self::NotFenced | Self::Granted)
    }
}

struct Entry {
    name: ObjectName,
    /// False once the pod's fencing annotation is removed.
    is_opted_in: bool,
    /// Whether a consistent read after a renewal has shown that the pod still belongs to this node.
    is_confirmed: bool,
    /// The state of the pod's *actor*, the task that runs the pod's containers.
    actor: Actor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Actor {
    /// No actor has asked for the permit yet.
    Absent,
    Active,
    /// The actor has seen that the pod is stopped, and no container start is still in progress.
    /// Only then may the pod get a new deadline.
    Waiting,
}

pub struct Ledger {
    settings: Settings,
    /// The directory of the pods' records.
    records: PathBuf,
    /// The deadline files in the run directory, which the enforcers read. They do not survive a
    /// reboot.
    deadlines: Deadlines,
    /// The fenced pods, by UID.
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Updated after each renewal attempt, with the error if it failed.
    attempts: watch::Sender<Option<String>>,
    /// Notified when a pod cannot start until the next renewal, so that the Lease is renewed early.
    urgent: Notify,
}

impl Ledger {
    /// Loads the records. A pod that was recorded before a reboot counts as expired. This
    /// function does blocking I/O.
    pub fn open(settings: Settings, data_dir: &Path, run_dir: &Path) -> io::Result<Self> {
        let records = data_dir.join(DIRECTORY);
        let deadlines = Deadlines::new(run_dir);
        let stored = match std::fs::read_dir(&records) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed?.collect::<io::Result<_>>()?,
        };
        let mut entries = BTreeMap::new();
        for file in stored
            .iter()
            .filter(|file| !files::is_temporary(file.file_name()))
        {
            let uid = file.file_name().to_string_lossy().into_owned();
            // If the record is damaged, a placeholder name is used until the pod's actor calls
            // `follow`.
            let text = std::fs::read_to_string(file.path()).unwrap_or_default();
            let (namespace, name) = text.split_once('/').unwrap_or(("default", &uid));
            // If a reboot has removed the deadline, mark the pod as expired. Deadlines count from
            // the machine's boot, so zero is in the past.
            if deadlines.term(&uid).is_none() {
                deadlines.set(&uid, Duration::ZERO)?;
            }
            entries.insert(uid.clone(), Entry::new(ObjectName::new(namespace, name)));
        }
        // A crash during `record` or `release` can leave a deadline without a record.
        for (uid, _) in deadlines.all()? {
            if !entries.contains_key(&uid) {
                deadlines.remove(&uid)?;
            }
        }
        Ok(Self {
            settings,
            records,
            deadlines,
            entries: Mutex::new(entries),
            attempts: watch::Sender::default(),
            urgent: Notify::new(),
        })
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Subscribes to renewal attempts, after each of which a [`Permit`] may have changed. The value
    /// is the last attempt's error.
    pub fn attempts(&self) -> watch::Receiver<Option<String>> {
        self.attempts.subscribe()
    }

    /// Adds or updates a pod according to its fencing annotation. The pod must not be terminating.
    pub fn follow(&self, pod: &Pod) -> io::Result<()> {
        let uid = pod.metadata.uid();
        let name = || ObjectName::new(pod.metadata.namespace(), pod.metadata.name());
        let is_opted_in = caravel_pod::fencing::is_requested(pod);
        if let Some(entry) = self.entries.lock().get_mut(uid) {
            entry.is_opted_in = is_opted_in;
            entry.name = name();
            return Ok(());
        }
        if is_opted_in {
            // Write outside the lock, since a slow disk must not delay renewals.
            caravel_host::blocking(|| self.record(uid, &name()))?;
            self.entries
                .lock()
                .insert(uid.to_owned(), Entry::new(name()));
            self.urgent.notify_one();
        }
        Ok(())
    }

    /// Gives the pod its first deadline, and then writes its record.
    fn record(&self, uid: &str, name: &ObjectName) -> io::Result<()> {
        self.deadlines.grant(uid, self.settings.deadline(now()))?;
        std::fs::create_dir_all(&self.records)
            .and_then(|()| files::flush_directory(self.records.join("..")))
            .and_then(|()| files::replace(self.records.join(uid), name.to_string(), 0o600))
            .inspect_err(|_| _ = self.deadlines.remove(uid))
    }

    /// Returns the pod's permit, and records the state of the pod's actor, which is the caller.
    /// `has_containers` is whether the actor knows of a running or starting container.
    pub fn permit(&self, uid: &str, has_containers: bool) -> Permit {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return Permit::NotFenced;
        };
        let permit = match self.term(uid) {
            Term::Valid(_) if entry.is_confirmed => Permit::Granted,
            Term::Valid(_) => Permit::Unconfirmed,
            Term::Expired(_) => Permit::Expired,
            Term::Stopped => Permit::Stopped,
        };
        // A killed pod may get a new deadline only once its actor knows of no container either.
        let is_fully_stopped = permit == Permit::Stopped && !has_containers;
        if !is_fully_stopped {
            entry.actor = Actor::Active;
        } else if entry.actor != Actor::Waiting {
            // The pod may now get a new deadline, so request an early renewal, once.
            entry.actor = Actor::Waiting;
            self.urgent.notify_one();
        }
        permit
    }

    /// Stops fencing a pod, and deletes its record and its deadline.
    pub fn release(&self, uid: &str) -> io::Result<()> {
        if !self.entries.lock().contains_key(uid) {
            return Ok(());
        }
        // Delete outside the lock, since a slow disk must not delay renewals.
        if let Err(error) = caravel_host::blocking(|| files::remove(&self.records.join(uid)))
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut entries = self.entries.lock();
        self.deadlines.remove(uid)?;
        entries.remove(uid);
        Ok(())
    }

    /// Returns the state of the pod's deadline. If the deadline file was deleted, the pod counts as
    /// expired.
    fn term(&self, uid: &str) -> Term {
        self.deadlines.term(uid).unwrap_or_else(|| {
            _ = self.deadlines.set(uid, Duration::ZERO);
            Term::Expired(Duration::ZERO)
        })
    }
}

impl Entry {
    fn new(name: ObjectName) -> Self {
        Self {
            name,
            is_opted_in: true,
            is_confirmed: false,
            actor: Actor::Absent,
        }
    }
}
