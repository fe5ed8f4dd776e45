//! Stores a server's *enrollment*: the cluster that the server belongs to, its member ID, and the
//! certificate with which it authenticates to the other servers.
//!
//! The files are in `/etc/caravel/peer` and not in the data directory, so they survive the loss of
//! the data disk. A server can then tell that it has lost its data and is not new. Otherwise it
//! could create a second cluster, or vote twice in one Raft term. The parameter `etc` is the path
//! of `/etc/caravel`.

use anyhow::{Context, Result};
use caravel_peers::PeerTls;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of these files, below `/etc/caravel`.
pub(crate) const DIR: &str = "peer";

/// This server's cluster and member ID, which it knows before it opens its store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Enrollment {
    /// The cluster's ID, as 32 hexadecimal digits.
    pub cluster: String,
    pub id: u64,
    /// This server created the cluster.
    pub founder: bool,
    /// Whether the join has finished. The cluster has then bound this member ID to this server's
    /// data directory, so a missing store is an error.
    pub admitted: bool,
    /// The ID and address of each server that was a member when this one joined.
    pub peers: Vec<(u64, String)>,
    /// The ID of the join token, until the server is admitted. The ID is not the token's secret
    /// part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The release that first enrolled this server. Up to 0.5.0, none was recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
}

/// Returns the `created_by` for a new enrollment. If `etc` already has an enrollment, its value is
/// kept. Otherwise the value is this release's version.
pub(crate) fn creator(etc: &Path) -> Option<String> {
    match Enrollment::load(etc) {
        Ok(Some(earlier)) => earlier.created_by,
        _ => Some(env!("CARGO_PKG_VERSION").to_owned()),
    }
}

impl Enrollment {
    /// The cluster's ID as a number.
    pub fn cluster(&self) -> Result<u128> {
        u128::from_str_radix(&self.cluster, 16).context("the cluster's ID")
    }

    /// Whether the server may enroll again, with the token ID `token`, after the cluster has
    /// refused this enrollment. The token that was used before never qualifies, because a removed
    /// server would then rejoin by itself.
    pub fn may_rejoin_with(&self, token: &str) -> bool {
        !self.admitted && self.token.as_ref().is_some_and(|used| used != token)
    }

    /// The enrollment that is saved in `etc`, if any.
    pub fn load(etc: &Path) -> Result<Option<Self>> {
        let path = file(etc, "server.json");
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .with_context(|| format!("{} cannot be read", path.display())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    pub fn save(&self, etc: &Path) -> Result<()> {
        write(&file(etc, "server.json"), &serde_json::to_vec_pretty(self)?)
    }
}

/// The peer certificate, its key and the CA from `etc`, or `None` if any of them is missing.
pub(crate) fn load_tls(etc: &Path) -> Result<Option<PeerTls>> {
    let [ca, certificate, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| {
        let path = file(etc, name);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    });
    let (Some(ca), Some(certificate), Some(key)) = (ca?, certificate?, key?) else {
        return Ok(None);
    };
    Ok(Some(PeerTls {
        ca,
        certificate,
        key,
    }))
}

pub(crate) fn save_tls(etc: &Path, tls: &PeerTls) -> Result<()> {
    write(&file(etc, "cert.pem"), tls.certificate.as_bytes())?;
    write(&file(etc, "key.pem"), tls.key.as_bytes())?;
    // Write the CA last. A starting server that finds a new CA in this file assumes that the
    // certificate and the key are new too, so a crash must not leave a new CA beside an old
    // certificate.
    write(&file(etc, "ca.pem"), tls.ca.as_bytes())
}

/// Deletes the enrollment and the peer certificate, so that this machine no longer belongs to a cluster.
pub(crate) fn forget(etc: &Path) -> Result<()> {
    let dir = etc.join(DIR);
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

fn file(etc: &Path, name: &str) -> PathBuf {
    etc.join(DIR).join(name)
}

/// Writes a file atomically and durably, with mode 0600.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    caravel_host::files::replace(path, bytes, 0o600)
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn an_enrollment_is_saved_with_mode_0600_and_loaded_again() {
        let etc = tempfile::tempdir().unwrap();
        assert_eq!(Enrollment::load(etc.path()).unwrap(), None);
        let enrollment = Enrollment {
            cluster: format!("{:032x}", 5),
            id: 3,
            founder: false,
            admitted: true,
            peers: vec![(1, "192.0.2.1:2380".into())],
            token: None,
            created_by: None,
        };
        assert!(creator(etc.path()).is_some());
        enrollment.save(etc.path()).unwrap();
        assert_eq!(creator(etc.path()), None);
        assert_eq!(
            Enrollment::load(etc.path()).unwrap(),
            Some(enrollment.clone())
        );
        assert_eq!(enrollment.cluster().unwrap(), 5);
        let mode = fs::metadata(etc.path().join("peer/server.json")).unwrap();
        assert_eq!(mode.permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn only_an_unfinished_join_may_be_repeated_and_only_with_another_token() {
        // This enrollment is not admitted yet, and its token's ID is "abcdef".
        let recorded = include_str!("../../../../tests/upgrade/formats/enrollment.json");
        let mut enrollment: Enrollment = serde_json::from_str(recorded).unwrap();
        assert!(enrollment.may_rejoin_with("other1"));
        assert!(!enrollment.may_rejoin_with("abcdef"));
        enrollment.admitted = true;
        assert!(!enrollment.may_rejoin_with("other1"));
    }

    #[test]
    fn load_tls_returns_none_if_the_key_is_missing() {
        let etc = tempfile::tempdir().unwrap();
        assert!(load_tls(etc.path()).unwrap().is_none());
        let tls = PeerTls {
            ca: "ca".into(),
            certificate: "cert".into(),
            key: "key".into(),
        };
        save_tls(etc.path(), &tls).unwrap();
        assert_eq!(load_tls(etc.path()).unwrap().unwrap().key, "key");
        fs::remove_file(file(etc.path(), "key.pem")).unwrap();
        assert!(load_tls(etc.path()).unwrap().is_none());
    }
}
