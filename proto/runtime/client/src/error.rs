//! Why a client cannot be set up or cannot connect.

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("no API server responded: {0}")]
    NoServerResponded(String),
    #[error("no API server is configured")]
    NoServers,
    #[error("{0} is not the address of an API server: {1}")]
    Address(String, String),
    #[error("the client cannot be set up: {0}")]
    Client(String),
    #[error("the exec plugin {command:?} failed: {cause}")]
    Plugin { command: String, cause: String },
}

pub(crate) fn setup_failed(error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Client(error.to_string())
}

pub(crate) fn parse_url(server: &str) -> Result<http::Uri, ConnectError> {
    http::Uri::try_from(server)
        .map_err(|error| ConnectError::Address(server.to_owned(), error.to_string()))
}
