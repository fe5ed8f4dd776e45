//! The warnings of this process about its own configuration and machine. Servers and nodes serve
//! them at [`PATH`], and `caravel doctor` reports them.
//!
//! Use a [`Warning`] for a problem that lasts until an administrator acts. A log line scrolls away
//! and an Event expires, but a warning is listed for exactly as long as the `Warning` value exists.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use caravel_host::PerHost;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/debug/warnings";
/// The most entries in one report.
pub const MAX_ENTRIES: usize = 100;
const MAX_TEXT_BYTES: usize = 1024;

type Entries = Mutex<BTreeMap<u64, Entry>>;

// `PerHost` works like `LazyLock`, but each host of a simulation has its own value.
static ACTIVE: PerHost<Entries> = PerHost::new(Mutex::default);
static CHECK: PerHost<OnceLock<Check>> = PerHost::new(OnceLock::new);

/// A check that runs for each report, for faults that the process would not otherwise notice. The
/// check must limit its own time and concurrency.
pub type Check = fn() -> Pin<Box<dyn Future<Output = Option<Warning>> + Send>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A configured feature does not work.
    Problem,
    /// The feature works, but probably not as intended.
    Notice,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub severity: Severity,
    pub message: String,
    pub remedy: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// A random ID of the process, which the server and the node of one `caravel up` share.
    pub process: String,
    pub items: Vec<Entry>,
}

/// An active warning, which is withdrawn when this is dropped.
#[derive(Debug)]
#[must_use = "a warning is withdrawn when it is dropped"]
pub struct Warning {
    id: u64,
    /// The list that has this warning. A simulation may drop the warning outside its own host.
    entries: &'static Entries,
}

impl Warning {
    pub fn problem(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::activate(Severity::Problem, message.into(), remedy.into())
    }

    pub fn notice(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::activate(Severity::Notice, message.into(), remedy.into())
    }

    /// Logs the warning and keeps it until the process exits. Use this for a setting that is read
    /// only at start-up.
    pub fn until_restart(self) {
        if let Some(entry) = self.entries.lock().get(&self.id) {
            tracing::warn!("{}: {}", entry.message, entry.remedy);
        }
        std::mem::forget(self);
    }

    fn activate(severity: Severity, mut message: String, mut remedy: String) -> Self {
        static NEXT: PerHost<AtomicU64> = PerHost::new(AtomicU64::default);
        for text in [&mut message, &mut remedy] {
            text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        }
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        ACTIVE.lock().insert(
            id,
            Entry {
                severity,
                message,
                remedy,
            },
        );
        Self {
            id,
            entries: &ACTIVE,
        }
    }
}

impl Drop for Warning {
    fn drop(&mut self) {
        self.entries.lock().remove(&self.id);
    }
}

/// Sets the check that runs for each report. Only the first call counts.
pub fn check_on_request(check: Check) {
    CHECK.get_or_init(|| check);
}

/// The warnings that are held now, oldest first and without duplicates.
pub fn active() -> Vec<Entry> {
    let mut items = Vec::new();
    for entry in ACTIVE.lock().values() {
        if items.len() < MAX_ENTRIES && !items.contains(entry) {
            items.push(entry.clone());
        }
    }
    items
}

/// The JSON of a [`Report`].
pub async fn report() -> Vec<u8> {
    static PROCESS: PerHost<String> =
        PerHost::new(|| format!("{:x}", caravel_host::random::value::<u64>()));
    // Hold the check's warning, so that it is active while the report is built.
    let _warning = match CHECK.get() {
        Some(check) => check().await,
        None => None,
    };
    let report = Report {
        process: PROCESS.clone(),
        items: active(),
    };
    serde_json::to_vec(&report).expect("strings and lists always serialize")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_listed_once_while_it_is_held() {
        // Each `é` has two bytes, so the message is too long, and is truncated.
        let first = Warning::problem("é".repeat(MAX_TEXT_BYTES), "fix it");
        let second = Warning::problem("é".repeat(MAX_TEXT_BYTES), "fix it");
        assert_eq!(
            active()
                .iter()
                .map(|entry| entry.message.len())
                .collect::<Vec<_>>(),
            [MAX_TEXT_BYTES]
        );
        drop(first);
        assert_eq!(active().len(), 1);
        drop(second);
        assert_eq!(active(), []);
    }
}
