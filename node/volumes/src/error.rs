//! Errors of volume setup, worded like upstream's `FailedMount` event.

use std::path::{Path, PathBuf};

/// The failure of one volume. The caller should always retry later.
#[derive(Debug, thiserror::Error)]
#[error("{} : {cause}", self.step())]
pub struct VolumeError {
    /// The volume's name in the Pod.
    pub volume: String,
    pub cause: Cause,
}

impl VolumeError {
    /// The prefix of the message, which names the step that failed.
    fn step(&self) -> String {
        let volume = &self.volume;
        match &self.cause {
            Cause::Claim { .. } => format!(
                "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], failed to process volumes=[{volume}]"
            ),
            _ => format!("MountVolume.SetUp failed for volume \"{volume}\""),
        }
    }
}

/// Why a volume operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// A ConfigMap or Secret that the volume refers to does not exist.
    #[error("{kind} \"{name}\" not found")]
    NotFound {
        /// `configmap` or `secret`.
        kind: &'static str,
        name: String,
    },
    /// The request for an object failed, so it is unknown whether the object exists.
    #[error("{0}")]
    Fetch(String),
    /// The ConfigMap has no such key.
    #[error("configmap references non-existent config key: {0}")]
    NoConfigKey(String),
    /// The Secret has no such key.
    #[error("references non-existent secret key: {0}")]
    NoSecretKey(String),
    /// The path on the node does not match the hostPath `type`.
    #[error("hostPath type check failed: {path} is not {expected}")]
    HostPathType {
        path: String,
        /// `a directory`, `a file`, ...
        expected: &'static str,
    },
    /// The PersistentVolumeClaim cannot be used.
    #[error("error processing PVC {claim}: {why}")]
    Claim {
        /// `namespace/name`
        claim: String,
        why: String,
    },
    /// A volume's path does not exist.
    #[error("path \"{0}\" does not exist")]
    NoPath(String),
    /// A local-path volume is in the node's data directory, and also in a former one.
    #[error(
        "the volume exists twice, as {original} and as {copy}: rename or delete the one that is outdated"
    )]
    TwoCopies { original: PathBuf, copy: PathBuf },
    /// The NFS server cannot be reached.
    #[error("NFS server {server}: {source}")]
    Server {
        /// The host name or address in the volume's spec.
        server: String,
        source: std::io::Error,
    },
    /// The program that mounts a shared file system is missing.
    #[error("{0} is not installed on this node")]
    NoClient(&'static str),
    /// The client program could not mount the shared file system.
    #[error("{program} could not mount: {reason}")]
    Client {
        program: &'static str,
        /// The relevant line of the client's log.
        reason: String,
    },
    /// The Secret of a shared file system's StorageClass lacks this key, or its value is invalid.
    #[error("{0} in the volume's Secret is missing or invalid")]
    Credential(&'static str),
    /// A block device cannot be formatted or mounted.
    #[error("device {0}: {1}")]
    Device(PathBuf, String),
    /// The operation has passed its deadline and continues in the background.
    #[error("timed out waiting for the volume's server or disk; the operation continues")]
    Blocked,
    /// The kernel does not support this file system type.
    #[error("this machine's kernel cannot mount {0}")]
    NoFileSystem(&'static str),
    /// This version does not support the volume type.
    #[error("volumes of kind {0} are not supported by this version of Caravel")]
    Unsupported(String),
    /// A field of the Pod or the volume is invalid or cannot be resolved.
    #[error("{0}")]
    Field(String),
    /// A downward API item has no value.
    #[error(transparent)]
    Downward(#[from] crate::sources::downward::DownwardError),
    /// The service account token could not be fetched.
    #[error("failed to fetch token: {0}")]
    Token(String),
    /// The files of a ConfigMap, Secret, downward API or projected volume exceed their limit.
    #[error("its files take more than 128 MiB, counting at least 4 KiB for each")]
    TooLarge,
    /// A path would escape the volume.
    #[error("invalid path {0:?}: must be relative and must not contain '..'")]
    BadPath(String),
    /// A file system operation failed.
    #[error("{doing} {path}: {source}")]
    Io {
        /// The operation, such as `open`.
        doing: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

impl Cause {
    /// Attaches the name of the volume that failed.
    pub fn of(self, volume: &str) -> VolumeError {
        VolumeError {
            volume: volume.to_owned(),
            cause: self,
        }
    }
}

/// Returns a function for `map_err` that adds the operation and the path to an I/O error.
pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Cause {
    let path = path.to_owned();
    move |source| Cause::Io {
        doing,
        path,
        source,
    }
}
