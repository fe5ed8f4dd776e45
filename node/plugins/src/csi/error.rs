//! The errors of CSI volumes. Their messages appear in pods' events, and follow the kubelet's
//! wording. A *share* is a volume on a shared file system, such as NFS.

use std::io;
use std::path::PathBuf;
use std::str::Utf8Error;

use caravel_node_state::record::RecordError;
use caravel_pod::shared_fs::ShareError;
use caravel_volumes::{Cause, VolumeError};

use crate::api_error::ApiError;
use crate::claims::ClaimError;
use crate::socket::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    #[error("{operation} failed for volume {volume:?} : {source}")]
    Operation {
        /// The kubelet's name for the operation.
        operation: &'static str,
        volume: String,
        source: Box<CsiError>,
    },
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NotRegistered(String),
    #[error("the inline volume {0:?} has the name of one of the pod's PersistentVolumes")]
    NameCollision(String),
    #[error("an inline volume needs a CSIDriver {0:?} that lists the mode \"Ephemeral\"")]
    NoCsiDriver(String),
    #[error("volume mode {mode:?} not supported by driver {driver} (only supports {modes:?})")]
    UnsupportedMode {
        mode: &'static str,
        driver: String,
        modes: Vec<String>,
    },
    #[error(
        "the volume is not attached to this node yet: check its VolumeAttachment, and that its driver is installed"
    )]
    NotAttached,
    #[error("VolumeAttachment {0} is not attached")]
    AttachmentNotReady(String),
    #[error("the driver reported success, but its target path is missing")]
    TargetMissing,
    #[error("{} is not empty after unmounting: save its files and remove them", .0.display())]
    TargetNotEmpty(PathBuf),
    #[error("the driver left {} mounted", .0.display())]
    StillMounted(PathBuf),
    #[error("create {}: {source}", path.display())]
    CreateDirectory { path: PathBuf, source: io::Error },
    #[error("read {kind} {name}: {source}")]
    Read {
        kind: &'static str,
        name: String,
        source: ApiError,
    },
    #[error("key {key} of Secret {secret} is not UTF-8")]
    BinarySecret {
        key: String,
        secret: String,
        source: Utf8Error,
    },
    #[error("a shared volume needs a PersistentVolumeClaim")]
    InlineShare,
    #[error("an earlier pod on this node has not unmounted the volume yet")]
    Predecessor,
    #[error("apply fsGroup: {0}")]
    FsGroup(#[source] io::Error),
    /// The first field is the word "pod" or "node", and the second is the limit that applies to it.
    #[error("a {0} can mount at most {1} shared volumes")]
    TooManyShares(&'static str, usize),
    #[error(transparent)]
    Share(#[from] ShareError),
    #[error(transparent)]
    Mount(#[from] Cause),
    #[error("failed to fetch token: {0}")]
    Token(#[source] ApiError),
    #[error(transparent)]
    TokenRequest(serde_json::Error),
    #[error(transparent)]
    Unmount(io::Error),
    #[error(transparent)]
    Api(ApiError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

impl CsiError {
    pub(super) fn read(kind: &'static str, name: &str, error: kube::Error) -> Self {
        Self::Read {
            kind,
            name: name.to_owned(),
            source: error.into(),
        }
    }

    /// Wraps the error with the operation and the volume that failed.
    pub(super) fn during(self, operation: &'static str, volume: &str) -> Self {
        Self::Operation {
            operation,
            volume: volume.to_owned(),
            source: Box::new(self),
        }
    }
}

impl From<kube::Error> for CsiError {
    fn from(error: kube::Error) -> Self {
        Self::Api(error.into())
    }
}
