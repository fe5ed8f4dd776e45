//! Limits the connections to the kubelet API, and shares them fairly. Each connection is charged to
//! a *holder*: an address, a user or a namespace. When the pool is full, the holder with the most
//! connections is *over its share*. It cannot add to its connections, and loses one whenever
//! another holder needs it. See `docs/project/pools.md`.
//!
//! A connection is charged to its IP address until a request is authorized, and then to its user.
//! Logs and streams are charged to the pod's namespace instead, because the API server forwards
//! those requests for all tenants as one user, each on its own connection.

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
    /// Cancelling this token closes the connection. The pool cancels the token to evict the
    /// connection.
    pub disconnect: CancellationToken,
    charge: Mutex<Charge>,
}

/// The holder that is currently charged for a connection, and its permit.
struct Charge {
    holder: Holder,
    permit: Option<Permit<Holder>>,
}

impl Connections {
    pub fn new() -> Self {
        Self(Pool::new(MAX_CONNECTIONS))
    }

    /// Admits a new connection. Many pods may share an address, so an address over its share loses
    /// its oldest connection instead of being refused.
    pub fn admit(&self, address: IpAddr) -> Result<Slot, OverShare> {
        let holder = Holder::Address(address);
        let disconnect = CancellationToken::new();
        // Take one permit. The pool cancels `disconnect` if it revokes the permit.
        let permit = self
            .0
            .take_replacing(holder.clone(), 1, disconnect.clone())?;
        Ok(Slot {
            pool: self.0.clone(),
            disconnect,
            charge: Mutex::new(Charge {
                holder,
                permit: Some(permit),
            }),
        })
    }
}

impl Slot {
    /// Returns a slot for an in-process request, which has no connection.
    pub fn unpooled() -> Self {
        Self {
            pool: Pool::new(MAX_CONNECTIONS),
            disconnect: CancellationToken::new(),
            charge: Mutex::new(Charge {
                holder: Holder::User(String::new()),
                permit: None,
            }),
        }
    }

    /// Charges the connection to `holder` from now on. The connection is closed if that holder is
    /// over its share.
    pub fn charge_to(&self, holder: Holder) {
        let mut charge = self.charge.lock();
        if charge.holder != holder {
            // Release the previous holder's permit first.
            charge.permit = None;
            match self
                .pool
                .take_cancelling(holder.clone(), 1, self.disconnect.clone())
            {
                Ok(permit) => {
                    *charge = Charge {
                        holder,
                        permit: Some(permit),
                    }
                }
                Err(OverShare) => self.disconnect.cancel(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A namespace fills the pool with log streams. When another namespace needs a connection, one
    /// of the first namespace's connections is closed.
    #[test]
    fn a_pool_full_of_log_streams_evicts_one_to_admit_another_namespace() {
        let connections = Connections::new();
        let follow = |namespace| {
            let slot = connections.admit([192, 0, 2, 1].into()).unwrap();
            slot.charge_to(Holder::of(
                "system:kube-apiserver",
                &["containerLogs", namespace, "pod", "main"],
            ));
            slot
        };
        let other = follow("other");
        let greedy = Vec::from_iter((0..2 * MAX_CONNECTIONS).map(|_| follow("greedy")));
        let next = follow("other");
        assert!(!other.disconnect.is_cancelled() && !next.disconnect.is_cancelled());
        let open = greedy.iter().filter(|slot| !slot.disconnect.is_cancelled());
        assert_eq!(open.count(), MAX_CONNECTIONS - 2);
    }
}
