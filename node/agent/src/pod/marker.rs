//! Maintains a *marker* for each pod: a symlink in the node's data directory, which is named by the
//! pod's UID and points to the pod's log directory.
//!
//! The marker tells a later daemon which pod directories and log directories are Caravel's. That
//! daemon can then clean up after pods that were deleted while the node was down, without touching
//! the directories of another kubelet.
//!
//! A second file, `UID.termination`, records why the node terminates the pod. The machine may shut
//! down before that reason is written to the pod's status, and the reason is then reported after
//! the next boot.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::pod::termination::Termination;

/// A pod's namespace and name. The name may be truncated, because it is read from the name of the log directory.
pub(crate) type Name = (String, String);

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("pods")
}

/// Creates the marker. Errors are ignored, so that the pod is still handled on a full disk.
pub(crate) fn create(data_dir: &Path, uid: &str, log_directory: &Path) {
    let _ = fs::create_dir_all(directory(data_dir));
    let _ = std::os::unix::fs::symlink(log_directory, directory(data_dir).join(uid));
}

pub(crate) fn remove(data_dir: &Path, uid: &str) {
    let _ = fs::remove_file(termination_file(data_dir, uid));
    let _ = fs::remove_file(directory(data_dir).join(uid));
}

fn termination_file(data_dir: &Path, uid: &str) -> PathBuf {
    directory(data_dir).join(format!("{uid}.termination"))
}

/// Records the termination. Errors are ignored. If the file is missing after a reboot, the pod's
/// restart policy decides whether its containers run again.
pub(crate) fn save_termination(data_dir: &Path, uid: &str, termination: &Termination) {
    if let Ok(json) = serde_json::to_vec(termination) {
        let _ = fs::write(termination_file(data_dir, uid), json);
    }
}

pub(crate) fn termination(data_dir: &Path, uid: &str) -> Option<Termination> {
    serde_json::from_slice(&fs::read(termination_file(data_dir, uid)).ok()?).ok()
}

/// Returns the pods that have a marker, by UID.
pub(crate) fn all(data_dir: &Path) -> BTreeMap<String, Name> {
    let pod = |entry: fs::DirEntry| {
        let uid = entry.file_name().into_string().ok()?;
        let target = fs::read_link(entry.path()).ok()?;
        // The log directory is named `NAMESPACE_NAME_UID`.
        let rest = target.file_name()?.to_str()?.strip_suffix(&uid)?;
        let (namespace, name) = rest.strip_suffix('_')?.split_once('_')?;
        Some((uid, (namespace.to_owned(), name.to_owned())))
    };
    let entries = fs::read_dir(directory(data_dir)).into_iter().flatten();
    entries.flatten().filter_map(pod).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_termination_file_in_the_original_format_is_still_read() {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/run-record");
        let found = termination(&data, "0f0e0d0c-1111-4222-8333-444444444444").unwrap();
        assert_eq!(found.cause.reason(), "Terminated");
    }

    #[test]
    fn files_that_are_not_markers_are_ignored() {
        let data = tempfile::tempdir().unwrap();
        create(
            data.path(),
            "u-1",
            Path::new("/var/log/pods/shop_web-0_u-1"),
        );
        create(data.path(), "link", Path::new("/home/someone"));
        fs::write(directory(data.path()).join("notes"), "").unwrap();
        let expected = [("u-1".to_owned(), ("shop".to_owned(), "web-0".to_owned()))];
        assert_eq!(all(data.path()), expected.into());
        remove(data.path(), "u-1");
        assert!(all(data.path()).is_empty());
    }
}
