//! Simulated hosts. Each is the environment of one daemon, so that a test can run a whole cluster
//! deterministically in one thread (ADR 82).
//!
//! While a host is *entered* ([`Host::enter`]), it supplies the random numbers, and the values of
//! the statics that are declared as `PerHost`. Blocking work runs inline, files are not flushed,
//! and no thread or connection is created.
//!
//! A Tokio task does not remember its host. So enter the host whenever its Tokio runtime is run or
//! dropped.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

thread_local! {
    static CURRENT: RefCell<Option<Host>> = const { RefCell::new(None) };
}

/// One run of a daemon. A restart needs a new host, with a new seed.
#[derive(Clone)]
pub struct Host(Arc<State>);

struct State {
    rng: Mutex<StdRng>,
    /// This host's value of each `PerHost` static, by the static's address. The values are leaked,
    /// since a reference to a static may outlive the host.
    values: Mutex<BTreeMap<usize, &'static (dyn Any + Sync)>>,
}

/// Dropping this guard switches back to the host that was entered before, if any.
#[must_use]
pub struct Entered {
    previous: Option<Host>,
    not_send: PhantomData<*const ()>,
}

impl Host {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(State {
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            values: Mutex::default(),
        }))
    }

    pub fn enter(&self) -> Entered {
        Entered {
            previous: CURRENT.replace(Some(self.clone())),
            not_send: PhantomData,
        }
    }

    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(|host| host.borrow().clone()).ok()?
    }

    pub(crate) fn rng(&self) -> MutexGuard<'_, StdRng> {
        lock(&self.0.rng)
    }

    pub(crate) fn value<T: Any + Sync>(&self, address: usize, init: fn() -> T) -> &'static T {
        let known = lock(&self.0.values).get(&address).copied();
        if let Some(value) = known.and_then(|value| <dyn Any>::downcast_ref(value)) {
            return value;
        }
        // The lock is not held, because `init` may read another static.
        let value: &'static T = Box::leak(Box::new(init()));
        lock(&self.0.values).insert(address, value);
        value
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.previous.take());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::{DedicatedThread, PerHost, clock, net, random};

    fn on_host<T>(host: &Host, work: impl FnOnce() -> T) -> T {
        let _entered = host.enter();
        work()
    }

    #[test]
    fn each_host_has_its_own_statics() {
        static FIRST: PerHost<u8> = PerHost::new(|| 10);
        static COUNT: PerHost<Mutex<u8>> = PerHost::new(|| Mutex::new(*FIRST));
        let count = || {
            let mut count = lock(&COUNT);
            *count += 1;
            *count
        };
        // Both hosts, and the thread without a host, each count up from `FIRST`.
        let [one, other] = [1, 1].map(Host::new);
        let counts = on_host(&one, || [count(), on_host(&other, count), count()]);
        assert_eq!(counts, [11, 11, 12]);
        assert_eq!([count(), on_host(&one.clone(), count)], [11, 13]);
    }

    #[test]
    fn a_corrected_clock_belongs_to_one_host() {
        let [one, other] = [1, 2].map(Host::new);
        // The expected time replaces the machine's clock if that clock is far from it.
        on_host(&one, || clock::set_expected(SystemTime::UNIX_EPOCH));
        let year = || clock::now().strftime("%Y").to_string();
        assert_eq!(on_host(&one, year), "1970");
        assert_ne!(on_host(&other, year), "1970");
    }

    #[test]
    fn random_values_depend_only_on_the_seed() {
        let hosts = [1, 2, 1].map(Host::new);
        let draw = || hosts.each_ref().map(|host| on_host(host, random::uuid));
        let [one, other, replay] = draw();
        assert_eq!(one, replay);
        assert_ne!(one, other);
        assert_ne!(one, draw()[0]);
    }

    #[tokio::test]
    async fn an_entered_host_creates_no_thread_and_no_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let thread = || std::thread::current().id();
        assert!(net::connect(address).await.is_ok());
        assert_ne!(crate::spawn_blocking(thread).await, thread());

        let _entered = Host::new(1).enter();
        assert!(net::connect(address).await.is_err());
        assert_eq!(crate::spawn_blocking(thread).await, thread());
        let dedicated = DedicatedThread::start("test").unwrap();
        assert_eq!(dedicated.run(async move { thread() }).await, thread());
        let (sender, receiver) = std::sync::mpsc::channel();
        crate::spawn_detached("test", move || sender.send(thread()).unwrap()).unwrap();
        assert_eq!(receiver.try_recv(), Ok(thread()));
        assert!(crate::spawn_thread("test", thread).is_err());
    }
}
