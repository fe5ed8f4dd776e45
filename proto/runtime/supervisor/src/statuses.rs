//! The health of all components of a daemon.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::monitor::Monitor;
use crate::status::Status;

/// Several supervisors may share one. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Statuses(Arc<Mutex<Vec<Arc<Monitor>>>>);

impl Statuses {
    /// The components that are supervised now, in the order of their lists.
    pub fn list(&self) -> Vec<Status> {
        self.0
            .lock()
            .iter()
            .map(|monitor| monitor.status())
            .collect()
    }

    pub fn get(&self, name: &str) -> Option<Status> {
        self.find(name).map(|monitor| monitor.status())
    }

    /// Why a node with these components is not Ready. A single restart is no reason.
    pub fn unready(&self) -> Option<String> {
        let problems: Vec<_> = (self.list().iter())
            .filter(|status| status.is_down() && !status.auxiliary)
            .filter_map(|status| Some(format!("component {} {}", status.name, status.problem()?)))
            .collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<Monitor>> {
        self.0
            .lock()
            .iter()
            .find(|monitor| monitor.name == name)
            .cloned()
    }

    pub(crate) fn register(&self, monitor: Arc<Monitor>) -> Registration<'_> {
        self.0.lock().push(monitor.clone());
        Registration(self, monitor)
    }
}

/// A component is listed until this is dropped.
pub(crate) struct Registration<'a>(&'a Statuses, Arc<Monitor>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Self(statuses, own) = self;
        statuses
            .0
            .lock()
            .retain(|monitor| !Arc::ptr_eq(monitor, own));
    }
}
