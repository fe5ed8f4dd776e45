//! A *host* is one simulated machine: a Tokio runtime of its own, on simulated time. Dropping the
//! runtime simulates a crash, and not polling it simulates a pause.
//!
//! The module `system` replaces functions of the C library, such as the clocks and `epoll_wait`, so
//! that Tokio never really sleeps.

mod blocking;
pub mod system;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use caravel_host::simulation;
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, EnterGuard, Runtime};

use blocking::BlockingThread;

/// A host that yields this many times without ever waiting is in a busy loop.
const MAX_YIELDS: u32 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostId {
    Server(u64),
    Node(u64),
    /// The machine of the cluster's administrator.
    User,
}

pub struct Host {
    runtime: Runtime,
    blocking: Arc<BlockingThread>,
    next_timer: Duration,
    /// The clock and the randomness that the daemon's code gets from `caravel_host`.
    context: simulation::Host,
}

impl Host {
    pub fn boot() -> Self {
        let mut builder = Builder::new_current_thread();
        let blocking = BlockingThread::install(&mut builder);
        let runtime = builder.enable_all().build();
        Self {
            runtime: runtime.expect("a few file descriptors are free"),
            blocking,
            next_timer: Duration::ZERO,
            context: simulation::Host::new(rand::random()),
        }
    }

    /// The simulated time at which the host next has work to do.
    pub fn due(&self) -> Duration {
        self.next_timer
    }

    /// Lets the caller spawn or wake this host's tasks. The host is then due at once.
    pub fn enter(&mut self) -> (simulation::Entered, EnterGuard<'_>) {
        self.next_timer = Duration::ZERO;
        (self.context.enter(), self.runtime.enter())
    }

    /// Drops the host's tasks. Their destructors still see this host's context.
    pub fn kill(self) {
        let _entered = self.context.enter();
        drop(self.runtime);
    }

    /// Runs the host's tasks until all of them are waiting. No simulated time passes meanwhile.
    ///
    /// When Tokio runs out of tasks, it calls `epoll_wait` with the time until its next timer. The
    /// replacement in `system` records that time, and wakes the future below instead of sleeping.
    pub fn run(&mut self) {
        let _entered = self.context.enter();
        let mut yields = 0;
        let wait = self.runtime.block_on(poll_fn(|task| {
            yields += 1;
            assert!(yields < MAX_YIELDS, "a task is in a busy loop");
            let Some(wait) = system::take_wait(task.waker()) else {
                return Poll::Pending;
            };
            if wait.is_zero() {
                return Poll::Pending;
            }
            // Tokio wants to sleep, but queued blocking work may wake further tasks.
            let ran_blocking_work = self.blocking.run();
            if ran_blocking_work {
                Poll::Pending
            } else {
                Poll::Ready(wait)
            }
        }));
        self.next_timer = system::now().saturating_add(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Instant, SystemTime};

    #[test]
    fn timers_clocks_and_blocking_work_follow_simulated_time() {
        let hour = Duration::from_secs(3600);
        system::set_clocks(Duration::ZERO, 0);
        let (monotonic, wall) = (Instant::now(), SystemTime::now());
        let mut host = Host::boot();
        let task = host.runtime.spawn(async move {
            tokio::task::spawn_blocking(|| ()).await.unwrap();
            tokio::time::sleep(hour).await;
        });
        while !task.is_finished() {
            // The second argument puts the wall clock an hour ahead of the simulated time.
            system::set_clocks(host.due(), 3600);
            host.run();
        }
        assert_eq!(monotonic.elapsed(), hour);
        assert_eq!(wall.elapsed().unwrap(), 2 * hour);
    }

    #[test]
    fn a_real_socket_cannot_be_opened() {
        assert!(std::net::TcpListener::bind("127.0.0.1:0").is_err());
    }
}
