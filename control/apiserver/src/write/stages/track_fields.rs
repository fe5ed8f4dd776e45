//! The stage of a write that records in managedFields which fields the writer changed. The writer
//! owns the fields that it sent and their defaults, but nothing that admission or the server adds
//! later.
//!
//! The same comparison finds *respellings*: equal values that the old and the new object write
//! differently, such as `1Gi` and `1073741824`.
//!
//! A `Writer` performs writes as one user, and a `Write` is one attempt to write an object.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_codec::tape::{Node, Tape};
use caravel_registry::{Object, Resource, ownership};
use caravel_schema::equality::{self, Respelling};
use caravel_schema::managed::{self, Lists};

use super::Write;
use crate::write::request::Origin;
use crate::write::stored::{EMPTY_MANAGED_FIELDS, Stored};
use crate::write::{Target, Writer, encode};

impl Writer<'_> {
    /// The field manager under which this writer's changes are recorded.
    pub(crate) fn manager<'a>(
        &'a self,
        target: &Target,
        api_version: &'a str,
        now: jiff::Timestamp,
    ) -> managed::Writer<'a> {
        managed::Writer {
            manager: &self.options.manager,
            api_version,
            subresource: target.subresource,
            scope: ownership::scope(&target.resource_type, target.subresource),
            now,
        }
    }
}

impl Write<'_> {
    /// Takes managedFields out of `new`, and computes `self.managed_fields`, in these steps:
    ///
    /// 1. `compare` encodes both objects once, to compute managedFields and to find respellings.
    /// 2. If there are respellings, `respell` gives each such value one spelling in both objects.
    /// 3. That can change `new`, so managedFields are then computed a second time.
    pub(super) fn track_fields(&mut self, new: &mut Box<dyn Object>) -> Result<(), ApiError> {
        let stored = self.stored.as_ref();
        let stored_managed_fields = stored.map_or(EMPTY_MANAGED_FIELDS, Stored::managed_fields);
        let sent_managed_fields = take_managed_fields(&mut **new)?;
        // The server's own changes give no manager any fields.
        if self.origin == Origin::Server {
            self.managed_fields = sent_managed_fields.unwrap_or(stored_managed_fields);
            return Ok(());
        }

        let resource_type = &self.target.resource_type;
        let ty = caravel_registry::types(resource_type);
        let api_version = resource_type.api_version();
        let manager = self.writer.manager(&self.target, &api_version, self.now);
        // The managedFields of the stored object, and those that came with the new object, if any.
        let lists = Lists {
            stored: &stored_managed_fields,
            sent: sent_managed_fields.as_deref(),
        };
        // Returns the new managedFields. Each `Node` is the parsed JSON of an object. `Tracked`
        // means that server-side apply has already computed them.
        let track = |old: Option<Node<'_>>, new: Node<'_>| match self.origin {
            Origin::Tracked => sent_managed_fields.clone().unwrap_or(EMPTY_MANAGED_FIELDS),
            _ => managed::track_update(old, new, lists, ty, &manager).into(),
        };
        let (mut managed_fields, mut respellings) = compare(stored, &**new, |old, new| {
            let is_built_in = resource_type.custom.is_none();
            let respellings = if is_built_in {
                equality::respellings(old, new, ty)
            } else {
                Vec::new()
            };
            (track(old, new), respellings)
        })?;
        // Keep only the respellings in the part of the object that this write can own.
        respellings.retain(|respelling| manager.scope.contains(respelling.keys()));
        if !respellings.is_empty() {
            let old = stored.map(|stored| &*stored.object);
            // `self.respelled` is a copy of the old object with the new spellings, if it needs any.
            self.respelled = respell(self.target.resource(), respellings, old, new)?;
            managed_fields = compare(stored, &**new, track)?;
        }
        self.managed_fields = managed_fields;
        Ok(())
    }
}

/// Encodes both objects as JSON, and calls `comparison` with the two root values.
fn compare<T>(
    old: Option<&Stored>,
    new: &dyn Object,
    comparison: impl Fn(Option<Node<'_>>, Node<'_>) -> T,
) -> Result<T, ApiError> {
    let (old, new) = encode::for_comparison(new, old);
    let old = old.as_deref().map(index).transpose()?;
    Ok(comparison(
        old.as_ref().map(Tape::root),
        index(&new)?.root(),
    ))
}

/// Gives equal values the same spelling in both objects, so that later stages can compare them with
/// `==`. Changes `new` in place. If the old object has to change too, returns a changed copy of it.
fn respell(
    resource: &dyn Resource,
    respellings: Vec<Respelling>,
    old: Option<&dyn Object>,
    new: &mut Box<dyn Object>,
) -> Result<Option<Box<dyn Object>>, ApiError> {
    let mut old_value = match old {
        Some(old) if respellings.iter().any(Respelling::changes_old) => Some(old.to_value()),
        _ => None,
    };
    let mut new_value = new.to_value();
    // This value stands in for an old object that needs no change.
    let mut null = serde_json::Value::Null;
    for respelling in respellings {
        respelling.resolve(old_value.as_mut().unwrap_or(&mut null), &mut new_value);
    }
    *new = resource.from_value(new_value).map_err(ApiError::internal)?;
    Ok(old_value.and_then(|value| resource.from_value(value).ok()))
}

/// Builds a `Tape`, which is an index for walking JSON without decoding it.
fn index(json: &[u8]) -> Result<Tape<'_>, ApiError> {
    Tape::new(json).ok_or_else(|| ApiError::bad_request("the object is nested too deeply"))
}

pub(super) fn take_managed_fields(object: &mut dyn Object) -> Result<Option<Bytes>, ApiError> {
    let list = object.meta_mut().managed_fields.take();
    let json = list.map(|list| serde_json::to_vec(&list)).transpose();
    Ok(json.map_err(ApiError::internal)?.map(Bytes::from))
}
