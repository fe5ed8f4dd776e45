//! Loads the old object for a write. The store caches the decoded form of built-in objects, without
//! their managedFields. A write reads from that cache if it can, and puts the new object into the
//! cache. See `docs/adr/085-*`.

use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_codec::splice;
use caravel_registry::decoding::round_trip;
use caravel_registry::{Object, Resource};
use caravel_store::{Entry, Txn};

use crate::request::target::Target;

/// Whether a write to `target` uses the Rust type that the store caches.
pub(super) fn is_cacheable(target: &Target) -> bool {
    target.version.custom.is_none() && target.version.is_storage_version()
}

/// The managedFields of an object that has none.
pub(super) const EMPTY_MANAGED_FIELDS: Bytes = Bytes::from_static(b"[]");

/// The old object of a write, with the store's entry that it was loaded from.
pub(super) struct Stored {
    pub entry: Arc<Entry>,
    /// The entry's JSON, or the result of converting it to the request's version with a webhook.
    pub json: Bytes,
    /// The decoded object in canonical form: quantities are canonical, and zero values that Go
    /// omits are removed.
    pub object: Arc<dyn Object>,
    /// Whether `object` is known to equal the stored bytes, apart from managedFields. If so, an
    /// update can copy the unchanged top-level fields from those bytes, instead of encoding them.
    pub is_verbatim: bool,
    /// A copy of `object` that is left over from loading it, and saves the caller a clone.
    spare: Option<Box<dyn Object>>,
}

impl Stored {
    /// Wraps an object that the caller has decoded with its managedFields.
    pub(super) fn whole(entry: Arc<Entry>, json: Bytes, object: Box<dyn Object>) -> Self {
        Self {
            entry,
            json,
            object: object.into(),
            is_verbatim: false,
            spare: None,
        }
    }

    /// Loads the object without its managedFields, from the store's cache if possible.
    pub(super) fn cached(resource: &dyn Resource, entry: Arc<Entry>) -> Result<Self, ApiError> {
        let object = resource
            .cached_or_decoded(entry.decoded(), &entry.json)
            .map_err(ApiError::internal)?;
        // Admission or an earlier release may have stored an object that is not in canonical form,
        // so normalise a copy. If that changes nothing, the copy becomes the `spare`.
        let mut copy = object.clone_object();
        resource.normalise(&mut *copy);
        let is_verbatim = resource.same(&*copy, &*object);
        let (object, spare) = if is_verbatim {
            (object, Some(copy))
        } else {
            (copy.into(), None)
        };
        Ok(Self {
            json: entry.json.clone(),
            entry,
            object,
            is_verbatim,
            spare,
        })
    }

    pub(super) fn managed_fields(&self) -> Bytes {
        let list = splice::find(&self.json, &["metadata", "managedFields"]);
        let list = list.filter(|list| list.starts_with(b"["));
        list.map_or(EMPTY_MANAGED_FIELDS, |list| self.json.slice_ref(list))
    }

    pub(super) fn current(&mut self) -> Current<'_> {
        Current {
            old: &*self.object,
            json: &self.json,
            is_verbatim: self.is_verbatim,
            spare: Cell::new(self.spare.take()),
        }
    }
}

/// The old object, as it is passed to the function that computes the new one.
pub(crate) struct Current<'a> {
    pub old: &'a dyn Object,
    /// The JSON that `old` was decoded from.
    pub json: &'a [u8],
    /// See [`Stored::is_verbatim`].
    pub is_verbatim: bool,
    spare: Cell<Option<Box<dyn Object>>>,
}

impl Current<'_> {
    /// A copy of `old` to edit.
    pub(crate) fn copy(&self) -> Box<dyn Object> {
        self.spare.take().unwrap_or_else(|| self.old.clone_object())
    }
}

/// Attaches `object` to `txn`, so that the store caches the object on commit. The first change of
/// `txn` must write the object's JSON. The object is attached only if decoding that JSON is known
/// to give an equal object.
pub(super) fn with_cached(txn: Txn, mut object: Box<dyn Object>) -> Txn {
    object.meta_mut().managed_fields = None;
    if !round_trip::is_exact(&*object) {
        return txn;
    }
    txn.with_decoded(move |revision| {
        object.meta_mut().resource_version = Some(revision.to_string());
        let type_erased: Box<dyn Any + Send + Sync> = object;
        Arc::from(type_erased)
    })
}
