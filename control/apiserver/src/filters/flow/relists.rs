//! Makes the list requests of nodes wait in a queue of their own before they enter their priority level.
//!
//! After a restart, every watch of every node lists again, which is many times what the level's queues hold. Rejecting a list
//! costs about as much as serving it, and the nodes' writes would be rejected too. Waiting here costs no CPU time.

use std::sync::Arc;
use std::time::Duration;

use caravel_auth::UserInfo;
use caravel_auth::user::{DNS_SERVER, INGRESS_PROXY};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::connection::keyed::Keyed;
use crate::request::info::RequestInfo;

/// How many lists of pods, and how many of other kinds, may be in the priority level's queues at once.
const ADMITTED: usize = 128;
/// The most lists of one user that wait here. Further ones go straight to the level's queues, which limit them.
const PER_USER: usize = 16;
/// This and the wait for a seat add up to a request's deadline.
const MAX_WAIT: Duration = Duration::from_secs(45);

pub(super) struct Relists {
    users: Keyed<String, Semaphore>,
    /// Lists of pods have their own queue, because a node needs its pods first.
    pods: Semaphore,
    others: Semaphore,
}

/// Held until the list has a seat.
pub(super) type Turn<'a> = (OwnedSemaphorePermit, SemaphorePermit<'a>);

pub(super) struct TimedOut;

impl Default for Relists {
    fn default() -> Self {
        Self {
            users: Keyed::default(),
            pods: Semaphore::new(ADMITTED),
            others: Semaphore::new(ADMITTED),
        }
    }
}

impl Relists {
    /// Waits for the turn of a node's list. For any other request it returns `None` at once.
    pub(super) async fn enter(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
    ) -> Result<Option<Turn<'_>>, TimedOut> {
        let is = |service| user.as_node_service(service).is_some();
        if info.verb != "list" || !(user.as_node().is_some() || is(DNS_SERVER) || is(INGRESS_PROXY))
        {
            return Ok(None);
        }
        let own: Arc<Semaphore> = self.users.get(&user.name, || Semaphore::new(PER_USER));
        let Ok(own) = own.try_acquire_owned() else {
            return Ok(None);
        };
        let queue = if info.resource == "pods" {
            &self.pods
        } else {
            &self.others
        };
        let turn = timeout(MAX_WAIT, queue.acquire()).await.or(Err(TimedOut))?;
        Ok(turn.ok().map(|turn| (own, turn)))
    }
}
