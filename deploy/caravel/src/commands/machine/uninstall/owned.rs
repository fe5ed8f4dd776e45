//! The files that Caravel creates on a machine, as patterns below each of its configured
//! directories.
//!
//! Such a directory may be a disk that holds other files too, so `uninstall` removes only what
//! matches here. Code that creates a new file in one of these directories must add its pattern.
//! `.caravel-*.part` is the temporary file of an interrupted atomic write. Earlier releases named
//! such files `*.new`.

use std::fs;
use std::path::{Path, PathBuf};

/// The node's files, below `node-data-dir`. Archives in `images/` are the user's, except for those
/// that `caravel lab`, the tool for test clusters, put there.
pub(super) const NODE: &[&str] = &[
    ".caravel-*.part",
    "cni/.caravel-*.part",
    "cni/*.json",
    "cni/*.new",
    "containers/<id>",
    "fencing/.caravel-*.part",
    "fencing/<id>",
    "image-store",
    "images/caravel-lab-*",
    "kept-logs/<id>",
    "network/<id>",
    "offline-cache",
    "offline-cache.new",
    "pod-network.json",
    "pod-network.new",
    "pods/<id>",
    "pods/<id>.termination",
    "tls/.caravel-*.part",
    "tls/cluster.json",
    "tls/cluster.new",
    "tls/identity.json",
    "tls/identity.part",
    "tls/servers.json",
    "tls/servers.new",
    "volumes/.mount-points",
    "volumes/.moved-from",
    "wireguard/.caravel-*.part",
    "wireguard/key",
    "wireguard/addresses.json",
    "wireguard/*.new",
];
/// The node's keys. They are always below `/etc/caravel`, even if `etc-dir` is set.
pub(super) const NODE_KEYS: &[&str] = &[
    "offline-cache.key",
    "offline-cache.key.new",
    ".caravel-offline-cache.key.part",
];
/// The data of local volumes, below `node-data-dir`.
pub(super) const VOLUMES: &[&str] = &["volumes/pvc-<id>_*"];
/// The remains of local volumes that the cluster has deleted, below `node-data-dir`.
pub(super) const DELETED_VOLUMES: &[&str] = &["volumes/.going/pvc-<id>_*"];
pub(super) const KUBELET: &[&str] = &["pods/<id>"];
pub(super) const POD_LOGS: &[&str] = &["*_*_<id>"];
/// The server's files, below `server-data-dir`.
pub(super) const SERVER: &[&str] = &[
    ".caravel-*.part",
    caravel_server::AUTHENTICATION_COPY,
    "db/.caravel-*.part",
    "db/guard",
    "db/settings.json",
    "db/settings.new",
    "db/sled",
    "db/sled.new",
    "db.before-*",
    "db.committed",
    "db.failed-*",
    "db.part",
    "node-token",
    "snapshots/.caravel-*.part",
    "snapshots/.caravel-*.snapshot.proof",
    "snapshots/caravel-*.snapshot",
    "snapshots/caravel-*.snapshot.part",
];
/// The keys and the configuration, below `etc-dir`. The configuration file is last, because an
/// interrupted uninstall needs it to find the remaining files when it is run again.
pub(super) const ETC: &[&str] = &[
    "keys/.caravel-*.part",
    "keys/current",
    "keys/current.new",
    "keys/retired/.caravel-*.part",
    "keys/retired/store-*.key",
    "keys/retired/store-*.new",
    "keys/store-*.key",
    "keys/store-*.new",
    "peer/.caravel-*.part",
    "peer/ca.pem",
    "peer/cert.pem",
    "peer/key.pem",
    "peer/server.json",
    "peer/*.new",
    "join-token",
    "node-token",
    "kubeconfig.yaml",
    ".caravel-*.part",
    "config.yaml",
    "config.yaml.reverted",
];

/// One pattern below one directory. Only the last path component of a pattern may have wildcards.
pub(super) struct FilePattern {
    pub root: PathBuf,
    pub pattern: &'static str,
    /// Tells Caravel's pods from another kubelet's: a file matches only if one of these directories
    /// has an entry for the pod UID that ends the file's name. An empty list turns this check off.
    pub pod_records: Vec<PathBuf>,
}

pub(super) fn below(root: impl AsRef<Path>, patterns: &[&'static str]) -> Vec<FilePattern> {
    // Resolve symlinks, because the caller compares the matches with the kernel's mount table,
    // which has real paths.
    let root = fs::canonicalize(&root).unwrap_or_else(|_| root.as_ref().to_owned());
    let owned = patterns.iter().map(|pattern| FilePattern {
        root: root.clone(),
        pattern,
        pod_records: Vec::new(),
    });
    owned.collect()
}

impl FilePattern {
    /// The entries that match now.
    pub fn paths(&self) -> Vec<PathBuf> {
        let (directory, last) = self.pattern.rsplit_once('/').unwrap_or(("", self.pattern));
        let entries = fs::canonicalize(self.root.join(directory)).and_then(fs::read_dir);
        let Ok(entries) = entries else {
            return Vec::new();
        };
        entries
            .filter_map(Result::ok)
            .filter(|entry| {
                entry
                    .file_name()
                    .to_str()
                    .is_some_and(|name| matches(last, name) && self.is_recorded(name))
            })
            .map(|entry| entry.path())
            // Skip Docker's containers, which have similar names and may share the directory.
            .filter(|path| !path.join("config.v2.json").exists())
            .collect()
    }

    fn is_recorded(&self, name: &str) -> bool {
        let uid = name.rsplit('_').next().unwrap_or(name);
        let has = |records: &PathBuf| records.join(uid).symlink_metadata().is_ok();
        self.pod_records.is_empty() || self.pod_records.iter().any(has)
    }

    /// Removes the pattern's parent directories and the root, if they are empty.
    pub fn remove_empty_directories(&self) {
        for directory in Path::new(self.pattern).ancestors().skip(1) {
            let _ = fs::remove_dir(self.root.join(directory));
        }
    }
}

/// Whether `name` matches `pattern`. `*` is any text. `<id>` is a container ID or a UID: 32 or 64
/// hexadecimal digits, or a UUID.
fn matches(pattern: &str, name: &str) -> bool {
    if let Some(rest) = pattern.strip_prefix('*') {
        return (0..=name.len()).any(|at| name.get(at..).is_some_and(|tail| matches(rest, tail)));
    }
    if let Some(rest) = pattern.strip_prefix("<id>") {
        let is_id = |id: &str| {
            id.bytes()
                .all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        };
        let mut splits = [32, 36, 64]
            .into_iter()
            .filter_map(|at| name.split_at_checked(at));
        return splits.any(|(id, tail)| is_id(id) && matches(rest, tail));
    }
    match (pattern.split_at_checked(1), name.split_at_checked(1)) {
        (Some((a, pattern)), Some((b, name))) => a == b && matches(pattern, name),
        _ => pattern.is_empty() && name.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_caravel_creates_are_matched() {
        let (id, uid) = ("0f".repeat(16), "5d0c2c3e-7a55-4b3a-9a0e-1c2d3e4f5a6b");
        for (patterns, path, is_caravels) in [
            (NODE, format!("containers/{id}"), true),
            (NODE, format!("containers/{id}{id}"), true),
            (NODE, format!("containers/{id}{id}/config.v2.json"), false),
            (NODE, "containers/compose.yaml".into(), false),
            (NODE, format!("network/{uid}"), true),
            (NODE, "tls/identity.json".into(), true),
            (NODE, "tls/.caravel-identity.json.part".into(), true),
            (NODE, "tls/site.pem".into(), false),
            (NODE, "images/app.tar".into(), false),
            (NODE, "photos".into(), false),
            (VOLUMES, format!("volumes/pvc-{uid}_a_data"), true),
            (VOLUMES, "volumes/pvc-backups".into(), false),
            (KUBELET, format!("pods/{uid}"), true),
            (KUBELET, "seccomp/audit.json".into(), false),
            (POD_LOGS, format!("a_web_{uid}"), true),
            (POD_LOGS, "my_own_notes".into(), false),
            (SERVER, "snapshots/caravel-1-2.snapshot".into(), true),
            (SERVER, "snapshots/before-upgrade.snapshot".into(), false),
            (SERVER, "db/customers.sqlite".into(), false),
            (ETC, "keys/store-1.key".into(), true),
            (ETC, "keys/id_ed25519".into(), false),
            (ETC, "static-pods/web.yaml".into(), false),
            (ETC, "registries.yaml".into(), false),
        ] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(&path)).unwrap();
            let owned = below(root.path(), patterns);
            let matched = owned.iter().flat_map(FilePattern::paths).count();
            assert_eq!(matched, usize::from(is_caravels), "{path}");
        }
    }
}
