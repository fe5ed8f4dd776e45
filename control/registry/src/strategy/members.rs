//! Lets the API server encode only the top-level JSON member, `spec` or `status`, that a write
//! changed, and copy the rest from the stored bytes. For example, if a node reports a new status
//! for a pod, [`changed`] returns only `{"status":{...}}`. This covers the kinds that are written
//! most often.
//!
//! A status is *separable* if normalising it does not depend on the rest of the object, so that the
//! status can be decoded by itself. Only kinds with such a status may be listed in
//! `for_each_kind!`.

use caravel_codec::{Codec, splice};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::object::Object;

/// Repeats a block, with `$K` as each kind that has a separable status.
macro_rules! for_each_kind {
    ($K:ident => $body:block) => {
        for_each_kind!($K in Pod Node ReplicaSet Deployment StatefulSet DaemonSet Job => $body)
    };
    ($K:ident in $($Kind:ident)+ => $body:block) => {
        $({ type $K = $Kind; $body })+
    };
}

/// The top-level members in which a new object differs from an old one.
pub struct Changed {
    /// A JSON object with the new values of the changed members. It leaves out removed members.
    pub json: Vec<u8>,
    /// The names of the changed members, including the removed ones. At most `spec` and `status`
    /// can change.
    names: [Option<&'static str>; 2],
}

impl Changed {
    /// Records the member `name` if its value has changed.
    fn with<T: Codec + PartialEq>(
        mut self,
        name: &'static str,
        new: &Option<T>,
        old: &Option<T>,
    ) -> Self {
        if new != old {
            let free_slot = if self.names[0].is_none() { 0 } else { 1 };
            self.names[free_slot] = Some(name);
            if let Some(new) = new {
                append(&mut self.json, name, &caravel_codec::to_vec(new));
            }
        }
        self
    }

    pub fn has(&self, name: &str) -> bool {
        self.names.contains(&Some(name))
    }

    /// Returns a JSON object with the values that the changed members have in the JSON `object`.
    pub fn select(&self, object: &[u8]) -> Vec<u8> {
        let mut selected = b"{}".into();
        for name in self.names.into_iter().flatten() {
            if let Some(value) = splice::find(object, &[name]) {
                append(&mut selected, name, value);
            }
        }
        selected
    }
}

/// Adds a member to a JSON object. `name` must need no escaping.
fn append(object: &mut Vec<u8>, name: &str, value: &[u8]) {
    object.reserve(name.len() + value.len() + 4);
    // Remove the closing brace. If more than the opening brace remains, a comma is needed.
    object.pop();
    if object.len() > 1 {
        object.push(b',');
    }
    for piece in [b"\"", name.as_bytes(), b"\":", value, b"}"] {
        object.extend_from_slice(piece);
    }
}

/// Returns the members in which `new` differs from `old`. Returns `None` if the whole object must
/// be encoded: the metadata differs, the kind is not supported, or the `spec` differs in a kind
/// other than Pod or Lease.
pub fn changed(new: &dyn Object, old: &dyn Object) -> Option<Changed> {
    if new.meta() != old.meta() {
        return None;
    }
    let changed = Changed {
        json: b"{}".into(),
        names: [None; 2],
    };
    if let Some((new, old)) = new.typed::<Pod>().zip(old.typed::<Pod>()) {
        return Some(changed.with("spec", &new.spec, &old.spec).with(
            "status",
            &new.status,
            &old.status,
        ));
    }
    if let Some((new, old)) = new.typed::<Lease>().zip(old.typed::<Lease>()) {
        return Some(changed.with("spec", &new.spec, &old.spec));
    }
    // For the other kinds, the spec must be unchanged.
    for_each_kind!(K => {
        if let Some((new, old)) = new.typed::<K>().zip(old.typed::<K>()) {
            return (new.spec == old.spec).then(|| changed.with("status", &new.status, &old.status));
        }
    });
    None
}

/// Whether [`move_status`] works for this kind.
pub fn has_separable_status(object: &dyn Object) -> bool {
    for_each_kind!(K => {
        if object.typed::<K>().is_some() {
            return true;
        }
    });
    false
}

/// Moves the status between two objects of the same kind, if that kind has a separable status.
pub fn move_status(from: &mut dyn Object, to: &mut dyn Object) {
    for_each_kind!(K => {
        if let Some((from, to)) = from.typed_mut::<K>().zip(to.typed_mut::<K>()) {
            to.status = from.status.take();
        }
    });
}
