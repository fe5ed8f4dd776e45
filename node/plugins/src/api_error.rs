//! The error of an API request, formatted for Events.

use caravel_node_state::api::message;

/// Displays only the message of a Status.
#[derive(Debug, thiserror::Error)]
#[error("{}", message(.0))]
pub struct ApiError(#[source] Box<kube::Error>);

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        Self(Box::new(error))
    }
}
