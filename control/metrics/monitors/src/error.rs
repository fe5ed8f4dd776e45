//! The reasons why a ServiceMonitor or PodMonitor, or one of its endpoints, is skipped. Users read
//! them in that object's events.

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MonitorError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{path}: {source}")]
    Field { path: String, source: Cause },
    /// The relabeling rule at `path` is invalid. The message of `source` begins with the name of
    /// the rule's field, so the two are joined with a dot.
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
