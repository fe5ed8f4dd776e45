//! The health of all *components* of a daemon, which are its named, supervised loops.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::monitor::Monitor;
use crate::status::Status;

/// The registry of components. Several supervisors may share one. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Statuses {
    /// One monitor for each component, which tracks that component's status.
    monitors: Arc<Mutex<Vec<Arc<Monitor>>>>,
    /// The name of a component that has panicked and is no longer listed.
    past_panic: Arc<OnceLock<String>>,
}

impl Statuses {
    /// The components that are supervised now, in the order in which they were registered.
    pub fn list(&self) -> Vec<Status> {
        self.monitors
            .lock()
            .iter()
            .map(|monitor| monitor.status())
            .collect()
    }

    pub fn get(&self, name: &str) -> Option<Status> {
        self.find(name).map(|monitor| monitor.status())
    }

    /// The name of a component that has ever panicked.
    pub fn panicked(&self) -> Option<String> {
        let listed = self.list().into_iter().find(|status| status.panics > 0);
        listed
            .map(|status| status.name)
            .or_else(|| self.past_panic.get().cloned())
    }

    /// Returns why the node is not Ready, if a component is stalled or keeps crashing. A single
    /// restart does not count, and neither does a component that is marked `auxiliary`.
    pub fn unready(&self) -> Option<String> {
        let problems: Vec<_> = (self.list().iter())
            .filter(|status| status.is_down() && !status.auxiliary)
            .filter_map(|status| Some(format!("component {} {}", status.name, status.problem()?)))
            .collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<Monitor>> {
        self.monitors
            .lock()
            .iter()
            .find(|monitor| monitor.name == name)
            .cloned()
    }

    pub(crate) fn register(&self, monitor: Arc<Monitor>) -> Registration<'_> {
        self.monitors.lock().push(monitor.clone());
        Registration(self, monitor)
    }
}

/// A component is listed until this is dropped.
pub(crate) struct Registration<'a>(&'a Statuses, Arc<Monitor>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Self(statuses, own) = self;
        if own.status().panics > 0 {
            statuses.past_panic.get_or_init(|| own.name.to_owned());
        }
        statuses
            .monitors
            .lock()
            .retain(|monitor| !Arc::ptr_eq(monitor, own));
    }
}
