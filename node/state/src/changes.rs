//! Tracks which objects in a reflector's store have changed since the store's consumer last asked.

use std::collections::HashSet;

use caravel_api::ObjectName;
use kube::runtime::reflector::Lookup;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;

/// The most changed objects that are tracked by name. Beyond this number, comparing all objects
/// costs the consumer hardly more than looking up the changed ones.
const MAX_NAMES: usize = 10_000;

#[derive(Debug, Default, PartialEq, Eq)]
pub enum Changed {
    /// Any object may have changed. This is the initial state, and also the state after a relist or
    /// after more than `MAX_NAMES` changes.
    #[default]
    All,
    Only(HashSet<ObjectName>),
}

impl Changed {
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Only(names) if names.is_empty())
    }
}

#[derive(Default)]
pub struct Changes(Mutex<Changed>);

impl Changes {
    /// Records a watch event. To miss no change, call `record` after updating the store, and call
    /// `take` before reading the store.
    pub fn record<K: Lookup>(&self, event: &Event<K>) {
        let mut changed = self.0.lock();
        match (event, &mut *changed) {
            (Event::Init | Event::InitApply(_), _) => {}
            (Event::Apply(object) | Event::Delete(object), Changed::Only(names))
                if names.len() < MAX_NAMES =>
            {
                let namespace = object.namespace().unwrap_or_default();
                names.insert(ObjectName::new(
                    namespace,
                    object.name().unwrap_or_default(),
                ));
            }
            // A list has completed, there are too many names, or all objects are already marked.
            _ => *changed = Changed::All,
        }
    }

    /// Marks every object as changed, for a consumer that has restarted without its state.
    pub fn reset(&self) {
        *self.0.lock() = Changed::All;
    }

    pub fn take(&self) -> Changed {
        std::mem::replace(&mut self.0.lock(), Changed::Only(HashSet::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Node;

    #[test]
    fn an_event_marks_one_object_as_changed_and_a_list_marks_all() {
        let changes = Changes::default();
        let mut node = Node::default();
        node.metadata.name = Some("a".into());
        changes.record(&Event::Apply(node.clone()));
        assert_eq!(changes.take(), Changed::All);
        changes.record(&Event::InitApply(node.clone()));
        assert!(changes.take().is_empty());
        changes.record(&Event::Delete(node));
        assert_eq!(
            changes.take(),
            Changed::Only([ObjectName::cluster("a")].into())
        );
        changes.record(&Event::<Node>::InitDone);
        assert_eq!(changes.take(), Changed::All);
        changes.reset();
        assert_eq!(changes.take(), Changed::All);
    }
}
