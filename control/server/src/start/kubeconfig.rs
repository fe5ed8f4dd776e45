//! Writes the admin kubeconfig and keeps it current. It is written atomically, by default with
//! mode 0600. Besides its main server URL, the file lists fallback URLs in `others`, to which
//! clients fail over.

use crate::config::{FileAccess, ServerConfig};
use crate::full_disk;
use anyhow::{Context, Result};
use caravel_auth::{Authority, signing_time};
use caravel_client::{Credential, Kubeconfig, describe};
use caravel_exporter::warnings::Warning;
use caravel_peers::roster;
use caravel_store::Store;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// How often the list of servers is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The administrator's kubeconfig, as this server wrote it.
pub(crate) struct AdminKubeconfig {
    path: PathBuf,
    access: FileAccess,
    kubeconfig: Kubeconfig,
    /// This server's own URL, if the file's main server is the API's virtual IP (`api-address`).
    own_url: Option<String>,
    issued_at: SystemTime,
    /// Whether the disk was full at the start, so that the file is still that of the previous run.
    is_outdated: bool,
}

/// Writes the administrator's kubeconfig, with a newly issued client certificate.
pub(crate) fn write(
    authority: &Authority,
    config: &ServerConfig,
    store: &Store,
) -> Result<AdminKubeconfig> {
    let issued_at = signing_time::now();
    let issued = authority.issue_admin()?;
    let own_url = config.cluster.api_address.map(|_| config.local_url());
    let mut written = AdminKubeconfig {
        path: config.kubeconfig_path(),
        access: config.kubeconfig_access,
        kubeconfig: Kubeconfig {
            cluster: "caravel".to_owned(),
            user: "kubernetes-admin".to_owned(),
            server: config.shared_url().unwrap_or_else(|| config.local_url()),
            others: fallback_urls(own_url.as_ref(), store),
            ca: authority.ca_pem(),
            credential: Credential::Certificate {
                cert: issued.cert_pem,
                key: issued.key_pem,
            },
            namespace: None,
        },
        own_url,
        issued_at,
        is_outdated: false,
    };
    let path = &written.path;
    let saved = save(path, &written.kubeconfig.to_yaml()?, written.access)
        .with_context(|| format!("write the kubeconfig {}", path.display()));
    match saved {
        Err(error) if full_disk::is_cause_of(&error) => written.is_outdated = true,
        saved => saved?,
    }
    Ok(written)
}

/// Returns `own_url`, followed by the URLs of the other servers. The other servers are left out if
/// the list of members cannot be read.
fn fallback_urls(own_url: Option<&String>, store: &Store) -> Vec<String> {
    let members = roster::living(&store.snapshot()).unwrap_or_default();
    let me = store.identity().node;
    let others = members.into_iter().filter(|member| member.id != me);
    let others = others.map(|member| member.api_url);
    own_url.cloned().into_iter().chain(others).collect()
}

/// Keeps the kubeconfig's fallback URLs, CA and certificate current, and never returns. A file that
/// somebody else edited is left alone, until a renewal, a CA rotation or a restart replaces it.
pub(crate) async fn follow(
    written: Arc<tokio::sync::Mutex<AdminKubeconfig>>,
    store: Store,
    authority: Arc<Authority>,
) {
    let mut written = written.lock().await;
    let mut changes = authority.changes();
    let mut warning = None;
    loop {
        let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        let others = fallback_urls(written.own_url.as_ref(), &store);
        if written.kubeconfig.others == others && !written.is_due(&authority) {
            continue;
        }
        let result = caravel_host::blocking(|| {
            let renewed = written.renew(&authority);
            let urls_updated = written.set_fallback_urls(others);
            renewed.and(urls_updated)
        });
        drop(warning.take());
        if let Err(error) = result {
            let message = format!(
                "the admin kubeconfig cannot be updated: {}",
                describe(&error)
            );
            let remedy =
                "make the file and its directory writable, and check the free space of their disk";
            tracing::warn!("{message}: {remedy}");
            warning = Some(Warning::problem(message, remedy));
        }
    }
}

impl AdminKubeconfig {
    /// Whether the file must be written with a new certificate.
    fn is_due(&self, authority: &Authority) -> bool {
        self.is_outdated
            || self.kubeconfig.ca != authority.ca_pem()
            || signing_time::is_due(self.issued_at)
    }

    fn renew(&mut self, authority: &Authority) -> Result<()> {
        if !self.is_due(authority) {
            return Ok(());
        }
        let ca = authority.ca_pem();
        let issued_at = signing_time::now();
        let issued = authority.issue_admin()?;
        let new = Kubeconfig {
            ca,
            credential: Credential::Certificate {
                cert: issued.cert_pem,
                key: issued.key_pem,
            },
            ..self.kubeconfig.clone()
        };
        save(&self.path, &new.to_yaml()?, self.access)
            .with_context(|| format!("write {}", self.path.display()))?;
        self.kubeconfig = new;
        self.issued_at = issued_at;
        self.is_outdated = false;
        Ok(())
    }

    fn set_fallback_urls(&mut self, others: Vec<String>) -> Result<()> {
        let new = Kubeconfig {
            others,
            ..self.kubeconfig.clone()
        };
        let before = self.kubeconfig.to_yaml()?;
        if fs::read_to_string(&self.path).is_ok_and(|text| text == before) {
            save(&self.path, &new.to_yaml()?, self.access)
                .with_context(|| format!("write {}", self.path.display()))?;
        }
        self.kubeconfig = new;
        Ok(())
    }
}

/// Writes a file atomically, readable only by its owner.
pub(crate) fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    save(path, text, FileAccess::PRIVATE)
}

fn save(path: &Path, text: &str, access: FileAccess) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut new = caravel_host::files::Replacement::new(path, FileAccess::PRIVATE.mode)?;
    new.write_all(text.as_bytes())?;
    // Change the group before widening the mode, so that the wrong group can never read the file.
    if access.group.is_some() {
        fchown(new.file(), None, access.group)?;
    }
    if access.mode != FileAccess::PRIVATE.mode {
        new.file()
            .set_permissions(fs::Permissions::from_mode(access.mode))?;
    }
    new.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn an_edited_kubeconfig_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut written = AdminKubeconfig {
            path: dir.path().join("kubeconfig.yaml"),
            access: FileAccess {
                mode: 0o664,
                group: None,
            },
            kubeconfig: Kubeconfig {
                cluster: "caravel".into(),
                user: "admin".into(),
                server: "https://127.0.0.1:6443".into(),
                others: Vec::new(),
                ca: "ca".into(),
                credential: Credential::Anonymous,
                namespace: None,
            },
            own_url: None,
            issued_at: caravel_host::clock::machine(),
            is_outdated: false,
        };
        let path = written.path.clone();
        let read = || fs::read_to_string(&path).unwrap();
        write_private(&path, &written.kubeconfig.to_yaml().unwrap()).unwrap();
        written
            .set_fallback_urls(vec!["https://192.0.2.2:6443".into()])
            .unwrap();
        assert!(read().contains("https://192.0.2.2:6443"));
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o664);
        fs::write(&path, "theirs").unwrap();
        written.set_fallback_urls(Vec::new()).unwrap();
        written
            .set_fallback_urls(vec!["https://192.0.2.3:6443".into()])
            .unwrap();
        assert_eq!(read(), "theirs");
    }

    #[test]
    fn only_the_named_file_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let [path, neighbour] = ["config", "config.new"].map(|name| dir.path().join(name));
        fs::write(&neighbour, "theirs").unwrap();
        write_private(&path, "ours").unwrap();
        assert_eq!(fs::read_to_string(neighbour).unwrap(), "theirs");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }
}
