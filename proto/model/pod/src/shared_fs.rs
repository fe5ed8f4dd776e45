//! The parameters of volumes on a shared file system (NFS, CephFS or GlusterFS), as controllers and
//! nodes read them. A built-in provisioner creates a directory there for each volume (ADR 91).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use caravel_api::storage::is_node_path;
use k8s_openapi::api::core::v1::PersistentVolumeSpec;
use serde::{Deserialize, Serialize};

pub const PROVISIONER: &str = "caravel.io/shared-fs";
/// The `spec.csi.driver` of these volumes. There is no CSI driver of this name, because the node
/// mounts them itself.
pub const DRIVER: &str = "shared-fs.caravel.io";
const MAX_SERVERS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    Nfs,
    CephFs,
    GlusterFs,
}

/// A file system, and one volume's directory in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub engine: Engine,
    /// The file servers' host names or IP addresses. A Ceph monitor may also have a port.
    pub servers: Vec<String>,
    /// The NFS export, the directory of CephFS, or the name of the Gluster volume.
    pub path: String,
    /// The name of the volume's directory below `path`. It is a single path component.
    pub directory: String,
    pub options: Vec<String>,
}

/// The body of the request with which the control plane asks a node to create or delete a volume's
/// directory.
#[derive(Serialize, Deserialize)]
pub struct DirectoryRequest {
    pub share: Share,
    pub secret: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    #[error("parameter {0:?} is not supported")]
    Unknown(String),
    #[error("{0:?} must be {1}")]
    Invalid(&'static str, &'static str),
}

pub fn is_shared(volume: &PersistentVolumeSpec) -> bool {
    volume.csi.as_ref().is_some_and(|csi| csi.driver == DRIVER)
}

/// Whether only one node may use the volume at a time.
pub fn is_exclusive(volume: &PersistentVolumeSpec) -> bool {
    let mut modes = volume.access_modes.iter().flatten();
    !modes.any(|mode| mode.ends_with("Many"))
}

/// Whether pods may only read the volume.
pub fn is_read_only(volume: &PersistentVolumeSpec) -> bool {
    has_mode(volume, "ReadOnlyMany") && !has_mode(volume, "ReadWriteMany")
}

fn has_mode(volume: &PersistentVolumeSpec, wanted: &str) -> bool {
    volume
        .access_modes
        .iter()
        .flatten()
        .any(|mode| mode == wanted)
}

impl Share {
    /// Reads and validates the parameters of a PersistentVolume.
    ///
    /// # Errors
    /// Names the first parameter that is unknown or invalid.
    pub fn of_volume(volume: &PersistentVolumeSpec) -> Result<Self, ShareError> {
        require(is_shared(volume), "driver", DRIVER)?;
        check_modes(volume)?;
        let csi = volume.csi.clone().unwrap_or_default();
        let mut attributes = csi.volume_attributes.unwrap_or_default();
        let [type_name, server_list, path] =
            ["type", "servers", "path"].map(|name| attributes.remove(name).unwrap_or_default());
        // The known attributes were removed, so any that is left is unknown.
        if let Some(unknown) = attributes.into_keys().next() {
            return Err(ShareError::Unknown(unknown));
        }
        let engine = match type_name.as_str() {
            "nfs" => Engine::Nfs,
            "cephfs" => Engine::CephFs,
            "glusterfs" => Engine::GlusterFs,
            _ => return Err(ShareError::Invalid("type", "nfs, cephfs or glusterfs")),
        };
        let servers = parse_servers(engine, &server_list)?;
        check_path(engine, &path)?;
        require(
            is_name(&csi.volume_handle),
            "volumeHandle",
            "the name of a directory",
        )?;
        let secret = csi.node_stage_secret_ref.unwrap_or_default();
        let needs_secret = engine == Engine::CephFs;
        for (parameter, value) in [
            ("secretName", secret.name),
            ("secretNamespace", secret.namespace),
        ] {
            let is_set = value.is_some_and(|value| is_name(&value));
            require(
                is_set == needs_secret,
                parameter,
                "set for CephFS, and only for it",
            )?;
        }
        Ok(Self {
            engine,
            servers,
            path,
            directory: csi.volume_handle,
            options: volume.mount_options.clone().unwrap_or_default(),
        })
    }
}

/// Fails with "`parameter` must be `expected`" unless `is_valid`.
fn require(
    is_valid: bool,
    parameter: &'static str,
    expected: &'static str,
) -> Result<(), ShareError> {
    if is_valid {
        Ok(())
    } else {
        Err(ShareError::Invalid(parameter, expected))
    }
}

fn check_modes(volume: &PersistentVolumeSpec) -> Result<(), ShareError> {
    let is_block = volume.volume_mode.as_deref() == Some("Block");
    require(!is_block, "volumeMode", "Filesystem")?;
    // `ReadWriteOnce` with `ReadOnlyMany` cannot be enforced. A pod does not say which mode it
    // uses, so a second node would have to be admitted, and nothing would stop that node from
    // writing.
    let has_both = is_read_only(volume) && has_mode(volume, "ReadWriteOnce");
    require(
        !has_both,
        "accessModes",
        "either ReadWriteOnce or ReadOnlyMany",
    )
}

fn parse_servers(engine: Engine, list: &str) -> Result<Vec<String>, ShareError> {
    let servers = Vec::from_iter(list.split(',').map(|server| server.trim().to_owned()));
    require(
        servers.len() <= MAX_SERVERS && servers.iter().all(|server| is_server(engine, server)),
        "servers",
        "1 to 16 host names or IP addresses, separated by commas",
    )?;
    if engine == Engine::Nfs {
        require(servers.len() == 1, "servers", "one server for NFS")?;
    }
    Ok(servers)
}

fn check_path(engine: Engine, path: &str) -> Result<(), ShareError> {
    if engine == Engine::GlusterFs {
        return require(is_name(path), "path", "the name of a Gluster volume");
    }
    let is_normalized = path == "/" || is_node_path(path.trim_end_matches('/'));
    require(is_normalized, "path", "a normalized absolute path")
}

/// Whether the text is safe as a path component and as a program's argument.
pub fn is_name(text: &str) -> bool {
    text.len() <= 255
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn is_server(engine: Engine, server: &str) -> bool {
    let has_port = server.parse::<SocketAddr>().is_ok()
        || server
            .split_once(':')
            .is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok());
    is_name(server) || server.parse::<IpAddr>().is_ok() || (engine == Engine::CephFs && has_port)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parameters_are_validated() {
        // `invalid` is the parameter that the error must name, or empty if the volume is valid.
        for (engine, servers, path, directory, has_secret, invalid) in [
            ("nfs", "fd00::1", "/srv/a b/", "pvc-1", false, ""),
            ("glusterfs", "a, 10.0.0.2", "data", "pvc-1", false, ""),
            ("cephfs", "a:3300,[fd00::1]:6789", "/", "pvc-1", true, ""),
            ("smb", "a", "/", "pvc-1", false, "type"),
            ("nfs", "", "/", "pvc-1", false, "servers"),
            ("nfs", "a,b", "/", "pvc-1", false, "servers"),
            // Only CephFS accepts a port.
            ("nfs", "a:2049", "/", "pvc-1", false, "servers"),
            // A program would take this name for an option.
            ("glusterfs", "--debug", "data", "pvc-1", false, "servers"),
            ("glusterfs", "a", "data/part", "pvc-1", false, "path"),
            ("nfs", "a", "/srv/../etc", "pvc-1", false, "path"),
            ("nfs", "a", "/", "..", false, "volumeHandle"),
            ("nfs", "a", "/", "a/b", false, "volumeHandle"),
            ("nfs", "a", "/", "", false, "volumeHandle"),
            ("nfs", "a", "/", "pvc-1", true, "secretName"),
            ("cephfs", "a", "/", "pvc-1", false, "secretName"),
        ] {
            let secret = has_secret.then(|| json!({"name": "s", "namespace": "n"}));
            let volume = json!({"csi": {"driver": DRIVER, "volumeHandle": directory, "nodeStageSecretRef": secret,
                "volumeAttributes": {"type": engine, "servers": servers, "path": path}}});
            let found = match Share::of_volume(&serde_json::from_value(volume.clone()).unwrap()) {
                Err(ShareError::Invalid(name, _)) => name,
                Err(other) => panic!("{volume}: {other}"),
                Ok(_) => "",
            };
            assert_eq!(found, invalid, "{volume}");
        }
    }

    #[test]
    fn a_volume_stored_by_an_earlier_release_is_read() {
        let stored = include_str!("../../../../tests/upgrade/shared-fs/volume.json");
        let share = Share::of_volume(&serde_json::from_str(stored).unwrap()).unwrap();
        assert_eq!((share.engine, share.servers.len()), (Engine::CephFs, 2));
        assert_eq!(
            [share.path, share.directory],
            ["/caravel", "pvc-1_default_data"]
        );
    }
}
