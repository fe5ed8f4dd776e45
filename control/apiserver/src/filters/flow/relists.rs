//! Queues the lists and watches of nodes before they enter their priority level in API Priority and
//! Fairness.
//!
//! After a server restarts, every watch of every node lists its resource again. The queues of the
//! nodes' priority level can hold only a fraction of those lists. Rejecting a list costs about as
//! much as serving it, and the full queues would reject the nodes' writes too. Waiting in this
//! module costs no CPU time.

use std::sync::Arc;
use std::time::Duration;

use caravel_auth::UserInfo;
use caravel_auth::user::{DNS_SERVER, INGRESS_PROXY};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::connection::keyed::Keyed;
use crate::request::info::RequestInfo;

/// How many lists may be in the priority level's queues at once. The limit applies separately to
/// lists of pods and to all other lists.
const MAX_ADMITTED_LISTS: usize = 128;
/// How many lists of one user may wait in this module. The user's further lists go straight to the
/// priority level, whose queues limit them.
const MAX_WAITING_PER_USER: usize = 16;
/// The longest wait in this module. A request may then wait another 15 s in its priority level. The
/// sum equals the default request timeout.
const MAX_WAIT: Duration = Duration::from_secs(45);

pub(super) struct Relists {
    /// One semaphore for each user name, created on demand.
    users: Keyed<String, Semaphore>,
    /// Lists of pods have their own queue, because a node needs its pods first.
    pods: Semaphore,
    others: Semaphore,
}

/// The permits of the user and of the queue. The caller holds them until the priority level lets
/// the list run.
pub(super) type Turn<'a> = (OwnedSemaphorePermit, SemaphorePermit<'a>);

pub(super) struct TimedOut;

impl Default for Relists {
    fn default() -> Self {
        Self {
            users: Keyed::default(),
            pods: Semaphore::new(MAX_ADMITTED_LISTS),
            others: Semaphore::new(MAX_ADMITTED_LISTS),
        }
    }
}

impl Relists {
    /// Waits until a list or a watch may enter its priority level, if it comes from a node or from a
    /// node's DNS server or Ingress proxy. For any other request it returns `None` at once.
    pub(super) async fn enter(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Result<Option<Turn<'_>>, TimedOut> {
        let is_node_service = |service| user.as_node_service(service).is_some();
        if !matches!(info.verb.as_str(), "list" | "watch") {
            return Ok(None);
        }
        let is_from_node = user.as_node().is_some()
            || is_node_service(DNS_SERVER)
            || is_node_service(INGRESS_PROXY);
        if !is_from_node {
            return Ok(None);
        }
        let user_permits: Arc<Semaphore> = self
            .users
            .get(&user.name, || Semaphore::new(MAX_WAITING_PER_USER));
        let Ok(user_permit) = user_permits.try_acquire_owned() else {
            return Ok(None);
        };
        let queue = if info.resource == "pods" {
            &self.pods
        } else {
            &self.others
        };
        match timeout(MAX_WAIT, queue.acquire()).await {
            Ok(Ok(queue_permit)) => Ok(Some((user_permit, queue_permit))),
            Ok(Err(_closed)) => Ok(None),
            Err(_elapsed) => Err(TimedOut),
        }
    }
}
