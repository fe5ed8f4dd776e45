//! The content of a node's offline cache: JSON objects, grouped into *sections* by the API path
//! that they were read from. The node uses the cache while it cannot reach the API server. This
//! module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_codec::Codec;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The resource version of all cached objects. Clients see one list, and no history.
pub(crate) const RESOURCE_VERSION: &str = "1";
/// The size limits of the cached ConfigMaps, Secrets, claims and tokens: per namespace, and in
/// total.
const NAMESPACE_BUDGET: usize = 16 << 20;
const TOTAL_BUDGET: usize = 64 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Json(Arc<RawValue>);

impl Json {
    pub fn of_object(object: &impl Codec) -> Self {
        let json = serde_json::from_slice(&caravel_codec::to_vec(object));
        json.expect("the codec writes JSON")
    }

    pub fn parse(text: String) -> serde_json::Result<Self> {
        Ok(Self(RawValue::from_string(text)?.into()))
    }

    pub fn text(&self) -> &str {
        self.0.get()
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

/// The objects from one API path, keyed by `NAME` or `NAMESPACE/NAME`. The section of a single
/// object is empty if the API server reported that the object does not exist.
pub(crate) type Section = BTreeMap<String, Json>;

pub(crate) enum Change {
    Replace(Section),
    /// Sets an object, or removes it if the value is `None`.
    Set(String, Option<Json>),
}

/// The effect of a [`Change`] on its section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Unchanged,
    Changed,
    /// At least one object was removed.
    Shrunk,
    /// The section exceeds a size limit, and was removed so that no outdated version of its objects
    /// remains.
    OverBudget,
}

/// The cached sections by API path. If a path has no section, it is unknown whether its objects
/// exist.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Snapshot(pub(crate) BTreeMap<String, Section>);

impl Snapshot {
    /// Returns the JSON of an object in the core group: `Some(None)` if it does not exist, and
    /// `None` if that is unknown.
    pub fn lookup(&self, resource: &str, namespace: &str, name: &str) -> Option<Option<String>> {
        let section = self.0.get(&core_path(resource, namespace, name))?;
        Some(section.values().next().map(|json| json.text().to_owned()))
    }

    pub(crate) fn objects<K: Codec>(&self, path: &str) -> impl Iterator<Item = K> + use<'_, K> {
        let section = self.0.get(path).into_iter().flat_map(Section::values);
        section.filter_map(|json| caravel_codec::from_slice(json.text().as_bytes()).ok())
    }

    pub(crate) fn apply(&mut self, path: &str, change: Change) -> Effect {
        let is_new = !self.0.contains_key(path);
        let section = self.0.entry(path.to_owned()).or_default();
        let (is_changed, is_shrunk) = match change {
            Change::Replace(new) => {
                let old = std::mem::replace(section, new);
                let is_shrunk = old.keys().any(|key| !section.contains_key(key));
                (old != *section, is_shrunk)
            }
            Change::Set(key, Some(new)) => {
                let old = section.insert(key, new.clone());
                (old != Some(new), false)
            }
            Change::Set(key, None) => (false, section.remove(&key).is_some()),
        };
        if is_shrunk {
            Effect::Shrunk
        } else if !is_changed && !is_new {
            Effect::Unchanged
        } else if self.is_over_budget(path) {
            self.0.remove(path);
            Effect::OverBudget
        } else {
            Effect::Changed
        }
    }

    fn is_over_budget(&self, path: &str) -> bool {
        let Some(changed_namespace) = namespace(path) else {
            return false;
        };
        let (mut of_namespace, mut total) = (0, 0);
        for (path, section) in &self.0 {
            let Some(section_namespace) = namespace(path) else {
                continue;
            };
            let bytes: usize = section.values().map(|json| json.text().len()).sum();
            total += bytes;
            if section_namespace == changed_namespace {
                of_namespace += bytes;
            }
        }
        of_namespace > NAMESPACE_BUDGET || total > TOTAL_BUDGET
    }
}

pub(crate) fn core_path(resource: &str, namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/{resource}/{name}")
}

pub(crate) fn namespace(path: &str) -> Option<&str> {
    path.strip_prefix("/api/v1/namespaces/")?.split('/').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(key: &str, bytes: usize) -> Change {
        let json = Json::parse(format!("\"{}\"", "x".repeat(bytes)));
        Change::Set(key.into(), Some(json.unwrap()))
    }

    #[test]
    fn a_change_that_stores_the_same_content_has_no_effect() {
        let mut snapshot = Snapshot::default();
        for (change, expected) in [
            (Change::Replace(Section::new()), Effect::Changed),
            (Change::Replace(Section::new()), Effect::Unchanged),
            (set("a", 1), Effect::Changed),
            (set("a", 1), Effect::Unchanged),
            (set("a", 2), Effect::Changed),
            (set("b", 2), Effect::Changed),
            (Change::Set("c".into(), None), Effect::Unchanged),
            (Change::Set("b".into(), None), Effect::Shrunk),
            (Change::Replace(Section::new()), Effect::Shrunk),
        ] {
            assert_eq!(snapshot.apply("/api/v1/pods", change), expected);
        }
    }

    #[test]
    fn a_namespace_cannot_fill_the_offline_cache() {
        let mut snapshot = Snapshot::default();
        let mut add = |namespace: &str, name: &str, mebibytes: usize| {
            let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
            let effect = snapshot.apply(&path, set(name, mebibytes << 20));
            assert_eq!(snapshot.0.contains_key(&path), effect == Effect::Changed);
            effect
        };
        assert_eq!(add("a", "first", 15), Effect::Changed);
        assert_eq!(add("a", "second", 1), Effect::OverBudget);
        for namespace in ["b", "c", "d"] {
            assert_eq!(add(namespace, "first", 15), Effect::Changed);
        }
        assert_eq!(add("e", "first", 5), Effect::OverBudget);
        assert_eq!(add("a", "first", 17), Effect::OverBudget);
    }
}
