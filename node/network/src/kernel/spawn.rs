//! This crate's only background task, which drives a netlink connection.

use std::future::Future;

use rtnetlink::proto::NetlinkProtoError;

/// Runs a netlink connection until every handle to it is dropped.
pub(crate) fn drive(
    connection: impl Future<Output = Result<(), NetlinkProtoError>> + Send + 'static,
) {
    // Every pending and later request fails if the connection does, so its error is not lost.
    caravel_host::spawn(async { _ = connection.await });
}
