//! A reason why a part of an Ingress has no effect. It is reported in an Event.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}

impl Problem {
    pub(crate) const HOST_CONFLICT: &str = "HostConflict";
    pub(crate) const PATH_CONFLICT: &str = "PathConflict";
    pub(crate) const PASSTHROUGH_CONFLICT: &str = "PassthroughConflict";

    /// Whether the cause is a conflict with another claim to the same host or path.
    pub fn is_conflict(&self) -> bool {
        matches!(
            self.reason,
            Self::HOST_CONFLICT | Self::PATH_CONFLICT | Self::PASSTHROUGH_CONFLICT
        )
    }
}
