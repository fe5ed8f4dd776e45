//! The reasons for which a plugin's registration is rejected.

use crate::api_error::ApiError;
use crate::socket::RpcError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistrationError {
    #[error("plugins of type {0:.40?} are not supported")]
    UnsupportedType(String),
    #[error("{name:.70?} is not a valid name of a {kind} driver")]
    DriverName { kind: &'static str, name: String },
    #[error("the ResourceName {0:.320?} is invalid")]
    ResourceName(String),
    #[error("CSI driver {0} does not support CSI 1.x")]
    CsiVersion(String),
    #[error("DRA driver {0} supports neither v1.DRAPlugin nor v1beta1.DRAPlugin")]
    DraVersion(String),
    #[error("only the API version {0} is supported")]
    DevicePluginVersion(&'static str),
    #[error("CSI driver {0} has no valid node ID")]
    NodeId(String),
    #[error(
        "detected topology value collision: driver reported {key:?}:{reported:?} but existing label is {key:?}:{existing:?}"
    )]
    TopologyCollision {
        key: String,
        reported: String,
        existing: String,
    },
    #[error("failed to dial device plugin: {0}")]
    Dial(#[source] RpcError),
    #[error(transparent)]
    Endpoint(#[from] tonic::transport::Error),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// Validates the name of a CSI or DRA driver, which becomes part of file paths.
pub(crate) fn check_driver_name(kind: &'static str, name: &str) -> Result<(), RegistrationError> {
    // `dns_subdomain` returns the list of a name's problems.
    if name.len() <= 63 && caravel_api::names::dns_subdomain(&name.to_ascii_lowercase()).is_empty()
    {
        return Ok(());
    }
    Err(RegistrationError::DriverName {
        kind,
        name: name.to_owned(),
    })
}
