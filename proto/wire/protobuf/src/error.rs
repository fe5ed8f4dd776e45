//! The errors of converting an object between JSON and Kubernetes' protobuf encoding.

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    Magic,
    #[error("the message ends in the middle of a field")]
    Truncated,
    #[error("the message is nested too deeply")]
    TooDeep,
    #[error("the message is too large as JSON")]
    TooLarge,
    #[error("a field has a wrong wire type")]
    WireType,
    #[error("no kind {kind:?} in version {api_version:?} is known")]
    UnknownKind { api_version: String, kind: String },
    #[error("a string is not UTF-8")]
    Utf8,
    #[error("a timestamp is out of range")]
    Time,
    #[error("JSON: {0}")]
    Json(String),
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Error::Json(error.to_string())
    }
}
