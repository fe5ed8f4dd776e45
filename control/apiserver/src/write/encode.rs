//! Turns the object that a write decided on into the bytes to store, with its managedFields. See `docs/adr/084-*`.
//!
//! [`text`] does this for built-in kinds. [`tree`] takes custom resources and every write that `text` declines.

mod document;
#[cfg(test)]
mod tests;
mod text;
mod tree;

pub(crate) use tree::restore_managed_fields;

use super::{Target, Writer};
use caravel_api::{ApiError, Encoded};
use caravel_registry::Object;
use caravel_schema::managed;
use caravel_store::Entry;
use jiff::Timestamp;

/// The object that a write replaces.
#[derive(Clone, Copy)]
pub(crate) struct Old<'a> {
    /// If it lacks managedFields, those of `json` count, and an untracked write keeps them.
    pub object: &'a dyn Object,
    /// The stored bytes.
    pub json: &'a [u8],
}

pub(crate) struct Finished {
    pub encoded: Encoded,
    /// It equals the old object, except for the resourceVersion and the times in managedFields.
    pub unchanged: bool,
}

#[derive(Clone, Copy)]
struct Write<'a> {
    target: &'a Target,
    manager: &'a str,
    /// `None` if this write does not change who owns a field.
    tracked_at: Option<Timestamp>,
}

impl<'a> Write<'a> {
    fn owner(self, api_version: &'a str, now: Timestamp) -> managed::Writer<'a> {
        managed::Writer {
            manager: self.manager,
            api_version,
            subresource: self.target.subresource,
            status_apart: self.target.resource_type.subresource("status").is_some(),
            now,
        }
    }
}

impl Writer<'_> {
    fn write_to<'a>(&'a self, target: &'a Target, tracked_at: Option<Timestamp>) -> Write<'a> {
        Write {
            target,
            manager: &self.options.manager,
            tracked_at,
        }
    }

    /// Records the writer in the typed object's managedFields, before a mutation. `old` must have its own.
    pub(super) fn track(
        &self,
        target: &Target,
        object: &mut dyn Object,
        old: Option<&dyn Object>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        tree::track(self.write_to(target, Some(now)), object, old).map(drop)
    }

    /// Encodes `new` for storage, and records the writer in managedFields if there is a time `tracked_at`. A custom resource
    /// that a webhook converts stays in its own version until the commit.
    pub(crate) fn finish(
        &self,
        target: &Target,
        new: &dyn Object,
        old: Option<Old<'_>>,
        tracked_at: Option<Timestamp>,
    ) -> Result<Finished, ApiError> {
        let write = self.write_to(target, tracked_at);
        text::object(write, new, old).map_or_else(|| tree::object(write, new, old), Ok)
    }

    /// [`finish`](Self::finish) for some top-level members of a built-in kind in its storage version. `old` and `new` are JSON
    /// objects of these members, as the codec writes them and without managedFields. Members in neither are copied from `entry`.
    pub(crate) fn finish_members(
        &self,
        target: &Target,
        entry: &Entry,
        old: &[u8],
        new: &[u8],
        tracked_at: Option<Timestamp>,
    ) -> Result<Finished, ApiError> {
        let write = self.write_to(target, tracked_at);
        text::members(write, &entry.json, &entry.meta, old, new)
            .map_or_else(|| tree::members(write, &entry.json, old, new), Ok)
    }
}
