//! A cache of the objects of one kind, which a watch keeps current. Unlike kube's reflector, the
//! cache returns the changes that each event made.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_host::Backoff;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use kube::runtime::watcher::{self, Event};

/// The back-off of a failed watch. Its maximum is far below kube's 30 s, because the data that the
/// node routes and filters by is stale until the watch resumes.
const RETRY: Backoff = Backoff::new(Duration::from_millis(800), Duration::from_secs(3)).jittered();

pub struct Change<K> {
    pub name: ObjectName,
    pub old: Option<Arc<K>>,
    pub new: Option<Arc<K>>,
}

pub struct Cache<K> {
    /// The objects, each with the value that `list_number` had when the object was last seen. When
    /// a list completes, an object with an older number was not in that list, and is removed.
    objects: HashMap<ObjectName, (Arc<K>, u64)>,
    /// Counts the list requests that the watcher has started.
    list_number: u64,
    is_listed: bool,
}

impl<K> Default for Cache<K> {
    fn default() -> Self {
        Self {
            objects: HashMap::new(),
            list_number: 0,
            is_listed: false,
        }
    }
}

impl<K: kube::Resource + PartialEq> Cache<K> {
    /// Whether at least one list has completed.
    pub fn is_listed(&self) -> bool {
        self.is_listed
    }

    pub fn get(&self, name: &ObjectName) -> Option<&K> {
        self.objects.get(name).map(|(object, _)| &**object)
    }

    pub fn iter(&self) -> impl Iterator<Item = &K> {
        self.objects.values().map(|(object, _)| &**object)
    }

    /// Applies a watch event, and returns the changes. A relist yields only differences: changed
    /// objects as they arrive, and deleted ones at its end.
    pub fn apply(&mut self, event: Event<K>) -> Vec<Change<K>> {
        let deleted = |(name, (old, _))| Change {
            name,
            old: Some(old),
            new: None,
        };
        match event {
            Event::Init => {
                self.list_number += 1;
                Vec::new()
            }
            Event::Apply(object) | Event::InitApply(object) => {
                let name = name_of(&object);
                let new = Arc::new(object);
                let old = self
                    .objects
                    .insert(name.clone(), (new.clone(), self.list_number));
                let change = Change {
                    name,
                    old: old.map(|(old, _)| old),
                    new: Some(new),
                };
                if change.old == change.new {
                    Vec::new()
                } else {
                    vec![change]
                }
            }
            Event::Delete(object) => {
                Vec::from_iter(self.objects.remove_entry(&name_of(&object)).map(deleted))
            }
            Event::InitDone => {
                self.is_listed = true;
                let absent = self
                    .objects
                    .extract_if(|_, (_, list_number)| *list_number != self.list_number);
                absent.map(deleted).collect()
            }
        }
    }
}

pub(crate) fn name_of(object: &impl kube::Resource) -> ObjectName {
    let meta = object.meta();
    ObjectName::new(meta.namespace().to_owned(), meta.name().to_owned())
}

/// Returns the events of `watcher`, and polls it again with a back-off after an error. Of
/// consecutive errors, only the first is logged.
pub fn events<K: k8s_openapi::Resource + Send + 'static>(
    watcher: BoxStream<'static, watcher::Result<Event<K>>>,
) -> impl Stream<Item = Event<K>> + Send + Unpin {
    let events =
        futures::stream::unfold((watcher, 0_u32), |(mut watcher, mut failures)| async move {
            loop {
                match watcher.next().await? {
                    // `Init` precedes every attempt to list, so it does not show a success, and
                    // does not reset `failures`.
                    Ok(Event::Init) => return Some((Event::Init, (watcher, failures))),
                    Ok(event) => return Some((event, (watcher, 0))),
                    Err(error) if failures == 0 => {
                        tracing::warn!(kind = K::KIND, %error, "cannot watch")
                    }
                    Err(_) => {}
                }
                failures = failures.saturating_add(1);
                tokio::time::sleep(RETRY.delay(failures)).await;
            }
        });
    events.boxed()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failing_watch_is_retried_every_few_seconds() {
        let attempts = (0..20).flat_map(|_| {
            [
                Ok(Event::<Service>::Init),
                Err(watcher::Error::NoResourceVersion),
            ]
        });
        let start = tokio::time::Instant::now();
        let watcher = futures::stream::iter(attempts).boxed();
        assert_eq!(events(watcher).count().await, 20);
        // The 20 delays follow `RETRY`: they are jittered, and none is longer than 3 s.
        assert!((25..=60).contains(&start.elapsed().as_secs()));
    }
}
