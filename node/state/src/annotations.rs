//! The annotations that the node's components want on its Node object.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The wanted value of each annotation. `None` removes the annotation.
pub type Desired = BTreeMap<&'static str, Option<String>>;

#[derive(Clone, Default)]
pub struct Annotations(watch::Sender<Desired>);

impl Annotations {
    /// Sets or removes an annotation. Subscribers are woken only if the value changes.
    pub fn set(&self, key: &'static str, value: Option<String>) {
        self.0
            .send_if_modified(|all| all.insert(key, value.clone()) != Some(value));
    }

    pub fn subscribe(&self) -> watch::Receiver<Desired> {
        self.0.subscribe()
    }
}
