//! Converts between gRPC statuses and Raft's errors. The main question is whether a failed call may
//! have taken effect.

use caravel_store::{ForwardError, TypeConfig};
use openraft::AnyError;
use openraft::errors::{NetworkError, RPCError, StreamingError, Unreachable};
use std::error::Error as _;
use tonic::{Code, ConnectError, Status};

/// Whether the call failed while connecting, so that it cannot have taken effect.
pub(crate) fn failed_to_connect(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.downcast_ref::<ConnectError>().is_some() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Whether the peer refuses this server, because of this server's certificate, cluster ID or
/// membership.
#[must_use]
pub fn refuses(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied | Code::FailedPrecondition
    )
}

/// Whether an immediate retry would fail too: the peer refuses this server, or is unavailable.
fn is_persistent(status: &Status) -> bool {
    refuses(status) || status.code() == Code::Unavailable
}

/// Converts a status to openraft's error. After `Unreachable`, openraft backs off before it
/// retries.
pub(crate) fn rpc_error(status: Status) -> RPCError<TypeConfig> {
    if failed_to_connect(&status) || is_persistent(&status) {
        Unreachable::new(&status).into()
    } else {
        NetworkError::new(&status).into()
    }
}

pub(crate) fn streaming_error(status: Status) -> StreamingError<TypeConfig> {
    match rpc_error(status) {
        RPCError::Unreachable(error) => error.into(),
        RPCError::Network(error) => error.into(),
        other => Unreachable::new(&other).into(),
    }
}

/// The status for a peer's message that cannot be decoded.
pub(crate) fn malformed(error: &caravel_store::RecordError) -> Status {
    Status::internal(format!("the message cannot be read: {error}"))
}

/// The status for a call that timed out.
pub(crate) fn timeout_status() -> Status {
    Status::deadline_exceeded("the server did not respond in time")
}

/// Decides whether a write that was forwarded to the leader may have taken effect.
/// `ForwardError::NotDelivered` means that it certainly did not.
///
/// `Unavailable` proves that the write had no effect only if the peer itself sent that status.
/// tonic reports the same code for a connection that went silent, where the peer may have processed
/// the request.
pub(crate) fn forward_error(status: &Status) -> ForwardError {
    // Only a status that tonic created locally has a source error.
    let is_from_peer = status.source().is_none();
    if failed_to_connect(status) || (is_from_peer && status.code() == Code::Unavailable) {
        ForwardError::NotDelivered
    } else if is_from_peer && status.code() == Code::ResourceExhausted {
        // The leader's disk is full, so it refused the write.
        ForwardError::Full(status.message().to_owned())
    } else {
        ForwardError::Unknown
    }
}

/// The status with which a server responds once its Raft has stopped.
pub(crate) fn stopped(error: &dyn std::fmt::Display) -> Status {
    let error = AnyError::error(error.to_string());
    Status::unavailable(format!(
        "this server no longer participates in Raft: {error}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_as_not_done_only_if_that_is_certain() {
        for (status, expected) in [
            (
                Status::unavailable("not the leader"),
                ForwardError::NotDelivered,
            ),
            (Status::aborted("lost"), ForwardError::Unknown),
            (Status::internal("broken stream"), ForwardError::Unknown),
            (timeout_status(), ForwardError::Unknown),
            (Status::cancelled("gone"), ForwardError::Unknown),
        ] {
            assert_eq!(forward_error(&status), expected, "{status}");
        }
        let connect = Status::from_error(Box::new(ConnectError("refused".into())));
        assert!(failed_to_connect(&connect));
        assert_eq!(forward_error(&connect), ForwardError::NotDelivered);
    }

    #[test]
    fn a_silent_connection_leaves_the_outcome_unknown() {
        let mut silent = Status::unavailable("keep-alive timed out");
        silent.set_source(std::sync::Arc::new(std::io::Error::other(
            "keep-alive timed out",
        )));
        assert_eq!(forward_error(&silent), ForwardError::Unknown);
    }
}
