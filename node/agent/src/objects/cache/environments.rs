//! Remembers the ConfigMaps and Secrets from which each container's environment was last built,
//! so that the container can restart while no API server is reachable.
//!
//! The objects are kept only in memory, until the pod is cleaned up. They are used only during an
//! *outage*: when no server responds, or the server is unavailable or overloaded.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_volumes::FetchedObjects;
use parking_lot::Mutex;

use super::{FetchError, is_outage};

/// The request timeout when there are remembered objects to fall back on.
pub(super) const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The remembered objects, by pod UID and container name.
#[derive(Default)]
pub(super) struct Environments(Mutex<BTreeMap<(String, String), FetchedObjects>>);

impl Environments {
    pub fn has(&self, uid: &str, container: &str) -> bool {
        self.0.lock().contains_key(&key(uid, container))
    }

    /// Remembers and returns the objects of a successful fetch. If the fetch failed because of an
    /// outage, returns the remembered objects instead.
    pub fn resolve(
        &self,
        uid: &str,
        container: &str,
        fetched: Result<FetchedObjects, FetchError>,
    ) -> Result<FetchedObjects, FetchError> {
        let key = key(uid, container);
        match fetched {
            Ok(objects) => {
                self.0.lock().insert(key, objects.clone());
                Ok(objects)
            }
            Err(error) if is_outage(&error.source) => self.0.lock().get(&key).cloned().ok_or(error),
            Err(error) => Err(error),
        }
    }

    pub fn forget(&self, uid: &str) {
        self.0.lock().retain(|(pod, _), _| pod != uid);
    }
}

fn key(uid: &str, container: &str) -> (String, String) {
    (uid.to_owned(), container.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn secrets(names: &[&str]) -> Result<FetchedObjects, FetchError> {
        let mut objects = FetchedObjects::default();
        let all = names
            .iter()
            .map(|name| ((*name).to_owned(), Default::default()));
        objects.secrets.extend(all);
        Ok(objects)
    }

    /// A failed fetch. Without a status code, no server responded.
    fn failure(code: Option<u16>) -> Result<FetchedObjects, FetchError> {
        let source = match code {
            Some(code) => kube::Error::Api(serde_json::from_value(json!({"code": code})).unwrap()),
            None => kube::Error::Service("no response".into()),
        };
        Err(FetchError {
            kind: "secret",
            name: "a".into(),
            source: Box::new(source),
        })
    }

    #[test]
    fn the_remembered_objects_are_used_only_during_an_outage() {
        let environments = Environments::default();
        // The cases run in order. Each has the pod's UID, the result of the fetch, and the number
        // of Secrets that are returned, or `None` for an error.
        for (case, uid, fetched, expected) in [
            ("nothing is known yet", "u", failure(None), None),
            ("the first start", "u", secrets(&["a"]), Some(1)),
            ("no server", "u", failure(None), Some(1)),
            ("no quorum", "u", failure(Some(503)), Some(1)),
            ("a busy server", "u", failure(Some(429)), Some(1)),
            ("access is denied", "u", failure(Some(403)), None),
            ("another pod", "v", failure(None), None),
            ("the Secret was deleted", "u", secrets(&[]), Some(0)),
            ("an outage after the deletion", "u", failure(None), Some(0)),
        ] {
            let resolved = environments.resolve(uid, "main", fetched);
            let count = resolved.ok().map(|objects| objects.secrets.len());
            assert_eq!(count, expected, "{case}");
        }
        environments.forget("u");
        assert!(!environments.has("u", "main"));
    }
}
