//! Limits the DNS server's concurrent queries or connections, in total and per client IP, so that
//! a few pods cannot use up the whole capacity.

use std::net::IpAddr;

use caravel_host::shares::{self, Pool};

/// A permit for one unit of work. Its holder must stop that work when the permit is revoked.
pub(crate) type Permit = shares::Permit<IpAddr>;

pub(crate) struct Quota {
    pool: Pool<IpAddr>,
    per_client: usize,
}

impl Quota {
    pub fn new(total: usize, per_client: usize) -> Self {
        Self {
            pool: Pool::new(total),
            per_client,
        }
    }

    /// Returns a permit unless the client is at its limit. If the total is used up, the newest
    /// permit of the client with the most permits is revoked to make room. The request is refused
    /// if no other client has more permits than the requester would have.
    pub fn acquire(&self, client: IpAddr) -> Option<Permit> {
        if self.pool.held_by(&client) >= self.per_client {
            return None;
        }
        self.pool.take(client, 1).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the pool is full, a new client takes a permit from a client that has more.
    #[test]
    fn a_full_pool_gives_a_new_client_a_permit_from_a_client_that_has_more() {
        let quota = Quota::new(4, 2);
        let acquire = |host: u8| quota.acquire([10, 42, 0, host].into());
        // Client 1's third request exceeds its limit. Client 3's first request revokes one of
        // client 2's permits. Client 3's second request is refused, because no other client has
        // more permits than client 3 would have.
        let held = [1, 1, 1, 2, 2, 3, 3].map(acquire);
        let is_served =
            |permit: &Option<Permit>| permit.as_ref().is_some_and(|permit| !permit.is_revoked());
        assert_eq!(
            held.each_ref().map(is_served),
            [true, true, false, true, false, true, false]
        );
    }
}
