//! The errors of allocating devices. Their messages appear in containers' statuses.

use caravel_node_state::record::RecordError;

use super::cdi::CdiError;
use crate::dra::error::DraError;
use crate::socket::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("cannot allocate {resource}: {source}")]
    Allocate {
        resource: String,
        source: Box<DeviceError>,
    },
    #[error("its device plugin is not registered")]
    NotRegistered,
    #[error(
        "requested number of devices unavailable. Requested: {requested}, Available: {available}"
    )]
    Unavailable { requested: usize, available: usize },
    #[error("the plugin's response is empty")]
    EmptyResponse,
    #[error(transparent)]
    Dra(#[from] DraError),
    #[error(transparent)]
    Cdi(#[from] CdiError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Record(#[from] RecordError),
}
