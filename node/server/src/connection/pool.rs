//! Limits the connections to the kubelet API, and shares them fairly between *holders*
//! (`docs/project/pools.md`).
//!
//! A connection is charged to its IP address until a request is authorized, and then to its user.
//! The API server opens a connection for each request that it forwards, so those for logs and
//! streams are charged to the namespace of their pod.

use std::net::IpAddr;

use caravel_host::shares::{OverShare, Permit, Pool};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

const MAX_CONNECTIONS: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    Address(IpAddr),
    User(String),
    Namespace(String),
}

impl Holder {
    /// The holder to which an authorized request is charged.
    pub fn of(user: &str, path: &[&str]) -> Self {
        match path {
            [
                "containerLogs" | "searchLogs" | "exec" | "attach" | "portForward",
                namespace,
                ..,
            ] => Self::Namespace((*namespace).to_owned()),
            _ => Self::User(user.to_owned()),
        }
    }
}

pub(super) struct Connections(Pool<Holder>);

/// One connection's place in the pool.
pub(crate) struct Slot {
    pool: Pool<Holder>,
    /// Cancelled when the connection is evicted from the pool.
    pub end: CancellationToken,
    held: Mutex<(Holder, Option<Permit<Holder>>)>,
}

impl Connections {
    pub fn new() -> Self {
        Self(Pool::new(MAX_CONNECTIONS))
    }

    /// Admits a new connection. Many pods may share an address, so an address over its share loses
    /// its oldest connection instead of being refused.
    pub fn admit(&self, address: IpAddr) -> Result<Slot, OverShare> {
        let holder = Holder::Address(address);
        let end = CancellationToken::new();
        let permit = self.0.take_replacing(holder.clone(), 1, end.clone())?;
        Ok(Slot {
            pool: self.0.clone(),
            end,
            held: Mutex::new((holder, Some(permit))),
        })
    }
}

impl Slot {
    /// Returns a slot for a request that has no connection.
    pub fn unpooled() -> Self {
        Self {
            pool: Pool::new(MAX_CONNECTIONS),
            end: CancellationToken::new(),
            held: Mutex::new((Holder::User(String::new()), None)),
        }
    }

    /// Charges the connection to `holder` from now on. It is closed if that holder is over its
    /// share.
    pub fn pass_to(&self, holder: Holder) {
        let mut held = self.held.lock();
        if held.0 != holder {
            held.1 = None;
            match self
                .pool
                .take_cancelling(holder.clone(), 1, self.end.clone())
            {
                Ok(permit) => *held = (holder, Some(permit)),
                Err(OverShare) => self.end.cancel(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_that_follows_many_logs_loses_a_connection_to_another() {
        let connections = Connections::new();
        let follow = |namespace| {
            let slot = connections.admit([192, 0, 2, 1].into()).unwrap();
            slot.pass_to(Holder::of(
                "system:kube-apiserver",
                &["containerLogs", namespace, "pod", "main"],
            ));
            slot
        };
        let other = follow("other");
        let greedy = Vec::from_iter((0..2 * MAX_CONNECTIONS).map(|_| follow("greedy")));
        let next = follow("other");
        assert!(!other.end.is_cancelled() && !next.end.is_cancelled());
        let open = greedy.iter().filter(|slot| !slot.end.is_cancelled());
        assert_eq!(open.count(), MAX_CONNECTIONS - 2);
    }
}
