//! A limit on concurrent work, with a share for each client, so that one pod cannot take it all.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

pub(crate) struct Quota {
    total: usize,
    per_client: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// Released when it is dropped.
pub(crate) struct Permit {
    client: IpAddr,
    usage: Arc<Mutex<Usage>>,
}

impl Quota {
    pub fn new(total: usize, per_client: usize) -> Self {
        Self {
            total,
            per_client,
            usage: Arc::default(),
        }
    }

    pub fn acquire(&self, client: IpAddr) -> Option<Permit> {
        let mut usage = self.usage.lock();
        let own = usage.by_client.get(&client).copied().unwrap_or(0);
        if usage.total >= self.total || own >= self.per_client {
            return None;
        }
        usage.total += 1;
        usage.by_client.insert(client, own + 1);
        Some(Permit {
            client,
            usage: self.usage.clone(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= 1;
        if let Some(own @ 2..) = usage.by_client.remove(&self.client) {
            usage.by_client.insert(self.client, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_room_for_others() {
        let quota = Quota::new(3, 2);
        let acquire = |host: u8| quota.acquire([10, 42, 0, host].into());
        let held = [1, 1, 1, 2, 3].map(acquire);
        assert_eq!(
            held.each_ref().map(Option::is_some),
            [true, true, false, true, false]
        );
        drop(held);
        assert!(quota.usage.lock().by_client.is_empty());
        assert!(acquire(3).is_some());
    }
}
