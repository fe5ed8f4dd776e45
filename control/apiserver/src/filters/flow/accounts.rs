//! Limits the number of API Priority and Fairness flows of one namespace. A tenant can create any
//! number of service accounts, and with a flow for each account, the tenant could fill every queue
//! of its priority level.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

use crate::connection::keyed::Keyed;

/// In each namespace, at most this many service accounts have a flow of their own at one time. The
/// namespace's other accounts share a single flow.
const MAX_OWN_FLOWS: usize = 4;

/// A namespace's accounts that have a flow of their own. Each request holds a strong reference to
/// its account's entry, so the entry expires when the account has no request left.
type Active = Mutex<HashMap<String, Weak<()>>>;

/// The `Active` accounts by namespace. `Keyed` keeps a namespace's entry only while it is
/// referenced.
#[derive(Default)]
pub(super) struct AccountFlows(Keyed<String, Active>);

/// A guard that reserves a separate flow for a service account.
pub(super) struct OwnFlow {
    _namespace: Arc<Active>,
    _account: Arc<()>,
}

impl AccountFlows {
    /// Reserves a separate flow for the account. Returns `None` if the account must use the shared
    /// flow.
    pub(super) fn enter(&self, namespace: &str, account: &str) -> Option<OwnFlow> {
        let namespace = self.0.get(&namespace.to_owned(), Active::default);
        let mut active = namespace.lock();
        active.retain(|_, requests| requests.strong_count() > 0);
        let requests = match active.get(account).and_then(Weak::upgrade) {
            Some(requests) => requests,
            None if active.len() >= MAX_OWN_FLOWS => return None,
            None => {
                let requests = Arc::new(());
                active.insert(account.to_owned(), Arc::downgrade(&requests));
                requests
            }
        };
        drop(active);
        Some(OwnFlow {
            _namespace: namespace,
            _account: requests,
        })
    }
}
