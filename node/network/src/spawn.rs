//! This crate's only background task, which drives a netlink connection.

use std::future::Future;

/// Runs a netlink connection until every handle to it is dropped.
pub(crate) fn drive(connection: impl Future<Output = ()> + Send + 'static) {
    caravel_host::spawn(connection);
}
