//! The simulation's copy of the committed API objects. They are plain JSON, so that the invariant
//! checks share no code with the controllers under test.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use caravel_store::Entry;
use serde_json::Value;

/// The namespace in which the simulated users work.
pub const NAMESPACE: &str = "shop";

#[derive(Clone, Debug)]
pub struct Object(Arc<Value>);

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

pub fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub fn count<T>(items: impl Iterator<Item = T>) -> i64 {
    items.map(|_| 1).sum()
}

impl Deref for Object {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.0
    }
}

impl From<Value> for Object {
    fn from(value: Value) -> Self {
        Self(Arc::new(value))
    }
}

impl Object {
    pub fn decode(entry: &Entry) -> Self {
        let json = caravel_codec::splice::without_managed_fields(&entry.json);
        let value: Value = serde_json::from_slice(&json).expect("the store holds JSON");
        value.into()
    }

    pub fn kind(&self) -> &str {
        text(&self["kind"])
    }

    pub fn name(&self) -> &str {
        text(&self["metadata"]["name"])
    }

    pub fn namespace(&self) -> &str {
        text(&self["metadata"]["namespace"])
    }

    pub fn uid(&self) -> &str {
        text(&self["metadata"]["uid"])
    }

    /// The label `app`, which names the test application to which the object belongs.
    pub fn app(&self) -> &str {
        text(&self["metadata"]["labels"]["app"])
    }

    pub fn node(&self) -> &str {
        text(&self["spec"]["nodeName"])
    }

    pub fn phase(&self) -> &str {
        text(&self["status"]["phase"])
    }

    pub fn owner(&self) -> &Value {
        &self["metadata"]["ownerReferences"][0]
    }

    pub fn condition(&self, kind: &str) -> &Value {
        let found = items(&self["status"]["conditions"]).find(|found| found["type"] == kind);
        found.unwrap_or(&Value::Null)
    }

    pub fn is_condition_true(&self, condition: &str) -> bool {
        self.condition(condition)["status"] == "True"
    }

    pub fn is_terminating(&self) -> bool {
        !self["metadata"]["deletionTimestamp"].is_null()
    }

    /// Whether a pod or a Job has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
            || self.is_condition_true("Complete")
            || self.is_condition_true("Failed")
    }

    pub fn is_active(&self) -> bool {
        !self.is_terminating() && !self.is_finished()
    }

    pub fn is_serving(&self) -> bool {
        self.is_active() && self.is_condition_true("Ready")
    }
}

/// One committed write. For a deletion, `object` is the object's last state.
pub struct Change {
    pub before: Option<Object>,
    pub object: Object,
    pub is_deletion: bool,
}

/// The cluster-scoped objects and those of [`NAMESPACE`], by kind and name.
#[derive(Default)]
pub struct Objects(BTreeMap<String, BTreeMap<String, Object>>);

impl Objects {
    pub fn apply(&mut self, object: Object, is_deletion: bool) -> Change {
        let of_kind = self.0.entry(object.kind().to_owned()).or_default();
        let before = if !["", NAMESPACE].contains(&object.namespace()) {
            None
        } else if is_deletion {
            of_kind.remove(object.name())
        } else {
            of_kind.insert(object.name().to_owned(), object.clone())
        };
        Change {
            before,
            object,
            is_deletion,
        }
    }

    pub fn get(&self, kind: &str, name: &str) -> Option<&Object> {
        self.0.get(kind)?.get(name)
    }

    pub fn list<'a>(&'a self, kind: &str) -> impl Iterator<Item = &'a Object> + use<'a> {
        self.0.get(kind).into_iter().flat_map(BTreeMap::values)
    }

    pub fn all(&self) -> impl Iterator<Item = &Object> {
        self.0.values().flat_map(BTreeMap::values)
    }

    pub fn of_app(&self, kind: &str, app: &str) -> impl Iterator<Item = &Object> {
        self.list(kind).filter(move |object| object.app() == app)
    }

    pub fn serving(&self, app: &str) -> impl Iterator<Item = &Object> {
        self.of_app("Pod", app).filter(|pod| pod.is_serving())
    }

    pub fn pods_of(&self, owner: &Object) -> impl Iterator<Item = &Object> {
        self.list("Pod")
            .filter(|pod| pod.owner()["uid"] == owner.uid())
    }
}
