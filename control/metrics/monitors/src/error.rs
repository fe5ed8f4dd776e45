//! The reasons why a monitor, or one of its endpoints, is skipped. Users read them in the monitor's events.

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MonitorError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{path}: {source}")]
    Field { path: String, source: Cause },
    /// The cause begins with the name of a field of the rule at `path`.
    #[error("{path}.{source}")]
    Relabeling { path: String, source: Cause },
    #[error("{}: not supported", .paths.join(": not supported; "))]
    Unsupported { paths: Vec<String> },
}

impl MonitorError {
    pub fn field(path: impl Into<String>, cause: impl Into<Cause>) -> Self {
        Self::Field {
            path: path.into(),
            source: cause.into(),
        }
    }
}
