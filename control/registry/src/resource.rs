//! The type-erased interface of a kind, which the API server's generic verbs call.
//!
//! It wraps the kind's [`Strategy`] with the behaviour that all kinds share: decoding, metadata
//! validation and the generation. [`Resource`] is the interface, and [`Typed`] implements it for
//! each built-in kind. A write calls the methods in this order:
//!
//! - Create: `decode`, `apply_defaults`, `prepare_create`, `validate`, `encode_stored`.
//! - Update: `decode`, `apply_defaults`, `prepare_update_of`, `validate_update_of`,
//!   `encode_stored`. The two `_of` methods select the rules of the subresource that is written.
//!
//! `decode_single_pass`, `reuse_or_decode` and `cached_or_decoded` save decoding work.
//!
//! Follows `k8s.io/apiserver/pkg/registry/rest/{create,update,delete}.go`.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use caravel_api::quantity::Quantity;
use caravel_api::{FieldErrors, ObjectMetaExt, ResourceType};
use caravel_codec::source::Source;
use caravel_codec::splice::without_managed_fields;
use caravel_schema::Schema;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::decoding::decode::{self, DecodeError};
use crate::decoding::{footprint, round_trip};
use crate::meta;
use crate::object::Object;
use crate::strategy::{Grace, Strategy, Subresource};

/// The strategy of one kind, for callers that do not know its Rust type. Every `&dyn Object`
/// argument must be of this kind, as `decode` returns it. Any other causes a panic.
#[allow(clippy::wrong_self_convention)]
pub trait Resource: Send + Sync {
    /// Whether this is the strategy of `resource_type`.
    fn serves(&self, resource_type: &ResourceType) -> bool;
    /// Decodes a request's JSON body in this API version. The result is normalised, but not
    /// defaulted.
    fn decode(&self, body: &[u8]) -> Result<Box<dyn Object>, DecodeError>;
    /// Like [`decode`](Self::decode), but faster, because it reads the body only once. Returns
    /// `None` for a body that is unusual, large or invalid, or that would cause a warning. The
    /// caller must then use `decode`.
    fn decode_single_pass(&self, _source: &mut dyn Source<'_>) -> Option<Box<dyn Object>> {
        None
    }
    /// Like [`decode`](Self::decode), for a JSON value, such as the result of a patch.
    fn from_value(&self, value: Value) -> Result<Box<dyn Object>, DecodeError>;
    /// Decodes and normalises stored JSON, which is in the storage version.
    fn decode_stored(&self, json: &[u8]) -> Result<Box<dyn Object>, DecodeError>;
    /// Like [`decode`](Self::decode), for a caller that still has the `object` that it encoded as
    /// `json`. If decoding is certain to give an equal object, `object` is returned instead.
    fn reuse_or_decode(
        &self,
        _object: Box<dyn Object>,
        json: &[u8],
    ) -> Result<Box<dyn Object>, DecodeError> {
        self.decode(json)
    }
    /// Returns `cached`, the decoded object from the datastore's cache, if it has this kind's Rust
    /// type. Otherwise it decodes `json` into the form that cached objects have: without
    /// managedFields, and not normalised.
    fn cached_or_decoded(
        &self,
        _cached: Option<Arc<dyn Any + Send + Sync>>,
        json: &[u8],
    ) -> Result<Arc<dyn Object>, DecodeError> {
        Ok(self.decode_stored(&without_managed_fields(json))?.into())
    }
    /// Converts the object to its canonical form, with canonical quantities and without the zero
    /// values that Kubernetes omits.
    fn normalise(&self, _object: &mut dyn Object) {}
    /// The JSON to store, in the storage version.
    fn encode_stored(&self, object: &dyn Object) -> Vec<u8>;
    fn apply_defaults(&self, object: &mut dyn Object);
    /// The `prepare_*` methods set or reset the fields that the client may not write.
    fn prepare_create(&self, object: &mut dyn Object);
    fn prepare_update(&self, new: &mut dyn Object, old: &dyn Object);
    fn prepare_status(&self, new: &mut dyn Object, old: &dyn Object);
    fn validate(&self, object: &dyn Object) -> FieldErrors;
    fn validate_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors;
    fn validate_status(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors;
    /// Returns the strategy of a subresource that has its own.
    fn subresource(&self, _name: &str) -> Option<&dyn UpdateStrategy> {
        None
    }
    /// Prepares an update of any subresource, or of the object itself if `subresource` is empty.
    fn prepare_update_of(&self, subresource: &str, new: &mut dyn Object, old: &dyn Object) {
        // If the client sent another UID than the stored one, it meant an earlier object of this
        // name. Preparation could overwrite that UID, so put it back for validation to refuse.
        let is_mismatch =
            |uid: &mut String| !uid.is_empty() && Some(&*uid) != old.meta().uid.as_ref();
        let mismatched_uid = new.meta_mut().uid.take_if(is_mismatch);
        match self.subresource(subresource) {
            Some(strategy) => strategy.prepare(new, old),
            None if writes_status(subresource) => self.prepare_status(new, old),
            None => self.prepare_update(new, old),
        }
        if mismatched_uid.is_some() {
            new.meta_mut().uid = mismatched_uid;
        }
    }
    /// Validates an update of any subresource, or of the object itself if `subresource` is empty.
    fn validate_update_of(
        &self,
        subresource: &str,
        new: &dyn Object,
        old: &dyn Object,
    ) -> FieldErrors {
        match self.subresource(subresource) {
            // The write was meant for another object of this name, so report the changed UID.
            _ if new.meta().uid != old.meta().uid => self.validate_meta_update(new, old),
            Some(strategy) => strategy.validate(new, old),
            None if writes_status(subresource) => self.validate_status(new, old),
            None => self.validate_update(new, old),
        }
    }
    /// Validates only the metadata, for subresources that are validated elsewhere.
    fn validate_meta_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors;
    fn warnings(&self, new: &dyn Object, old: Option<&dyn Object>) -> Vec<String>;
    /// The grace period for deleting `object`, given the seconds that the client requested.
    fn grace(&self, object: &dyn Object, requested: Option<i64>) -> Grace;
    /// Whether a deletion without a `propagationPolicy` orphans the object's dependents.
    fn orphans_by_default(&self) -> bool;
    /// See [`Strategy::DELETION_WARNING`].
    fn deletion_warning(&self) -> &'static str;
    /// See [`Strategy::RETURN_DELETED_OBJECT`].
    fn returns_deleted_object(&self) -> bool {
        false
    }
    /// Called when an object gets its deletion timestamp, but is not removed yet.
    fn begin_deletion(&self, object: &mut dyn Object);
    /// Whether a finalizer, or a rule of the kind, delays the object's removal.
    fn is_removal_blocked(&self, object: &dyn Object) -> bool;
    /// Returns a field's value for a field selector, or `None` if the field is not selectable.
    fn field(&self, object: &dyn Object, path: &str) -> Option<String>;
    /// Whether a field selector may name this field.
    fn is_selectable(&self, path: &str) -> bool;
    fn has_status(&self) -> bool;
    /// Whether a PUT creates the object if it does not exist.
    fn allow_create_on_update(&self) -> bool;
    /// Whether a PUT may omit the resourceVersion.
    fn allow_unconditional_update(&self) -> bool;
    /// Whether two objects are equal apart from `resourceVersion` and `managedFields`.
    fn same(&self, a: &dyn Object, b: &dyn Object) -> bool;
    /// Clones `object` into a `dyn Object`, or returns `None` if it has another Rust type. Other
    /// crates call this instead of `Box::new`, so that each kind's [`Object`] methods are compiled
    /// only once, in this crate.
    fn copy_of(&self, _object: &dyn std::any::Any) -> Option<Box<dyn Object>> {
        None
    }
}

fn writes_status(subresource: &str) -> bool {
    matches!(subresource, "status" | "approval")
}

/// A [`Subresource`], for objects whose type the caller does not know.
pub trait UpdateStrategy: Sync {
    fn prepare(&self, new: &mut dyn Object, old: &dyn Object);
    fn validate(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors;
}

impl<K: Strategy> UpdateStrategy for Subresource<K> {
    fn prepare(&self, new: &mut dyn Object, old: &dyn Object) {
        (self.prepare)(downcast_mut(new), downcast(old));
    }

    fn validate(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        (self.validate)(downcast(new), downcast(old))
    }
}

/// The [`Resource`] of a kind that has a Rust type.
pub struct Typed<K>(PhantomData<fn() -> K>);

impl<K> Typed<K> {
    pub const NEW: Self = Typed(PhantomData);
}

fn downcast<K: Strategy>(object: &dyn Object) -> &K {
    object
        .typed()
        .expect("a resource is called with objects of its own kind")
}

fn downcast_mut<K: Strategy>(object: &mut dyn Object) -> &mut K {
    object
        .typed_mut()
        .expect("a resource is called with objects of its own kind")
}

fn validate_finalizers<K: Strategy>(meta: &ObjectMeta) -> FieldErrors {
    if K::ALLOW_UNQUALIFIED_FINALIZERS {
        FieldErrors::new()
    } else {
        meta::validate_finalizers(meta)
    }
}

/// Whether decoding `json`, which is the encoding of `object`, is certain to succeed and to give an
/// equal object. Decoding could reject a large object or an invalid quantity, and could drop an
/// empty list or map.
fn decodes_to_itself(
    object: &dyn Object,
    quantities: &[&QuantityString],
    json: &[u8],
    resource_type: &ResourceType,
) -> bool {
    round_trip::is_exact(object)
        && footprint::is_small(json)
        && quantities
            .iter()
            .all(|amount| Quantity::parse(&amount.0).is_ok())
        && !round_trip::has_empty_collection(json, Schema::get().of(&resource_type.definition))
}

impl<K: Strategy> Resource for Typed<K> {
    fn serves(&self, resource_type: &ResourceType) -> bool {
        K::resource_type() == resource_type
    }

    fn decode(&self, body: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(decode::from_body::<K>(body)?))
    }

    fn decode_single_pass(&self, source: &mut dyn Source<'_>) -> Option<Box<dyn Object>> {
        Some(Box::new(decode::single_pass::<K>(source)?))
    }

    fn from_value(&self, value: Value) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(decode::from_value::<K>(value)?))
    }

    fn decode_stored(&self, json: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
        let mut object = K::from_stored(json).map_err(|cause| DecodeError::stored::<K>(&cause))?;
        object.normalise();
        Ok(Box::new(object))
    }

    fn reuse_or_decode(
        &self,
        mut object: Box<dyn Object>,
        json: &[u8],
    ) -> Result<Box<dyn Object>, DecodeError> {
        // `quantities` is `None` if the object has another Rust type.
        let quantities = object.typed().map(K::quantities);
        let is_reusable = quantities.is_some_and(|quantities| {
            decodes_to_itself(&*object, &quantities, json, K::resource_type())
        });
        if !is_reusable {
            return self.decode(json);
        }
        self.normalise(&mut *object);
        Ok(object)
    }

    fn cached_or_decoded(
        &self,
        cached: Option<Arc<dyn Any + Send + Sync>>,
        json: &[u8],
    ) -> Result<Arc<dyn Object>, DecodeError> {
        if let Some(Ok(object)) = cached.map(Arc::downcast::<K>) {
            return Ok(object);
        }
        match K::from_stored(&without_managed_fields(json)) {
            Ok(object) => Ok(Arc::new(object)),
            Err(cause) => Err(DecodeError::stored::<K>(&cause)),
        }
    }

    fn normalise(&self, object: &mut dyn Object) {
        downcast_mut::<K>(object).normalise();
    }

    fn encode_stored(&self, object: &dyn Object) -> Vec<u8> {
        downcast::<K>(object).to_stored()
    }

    fn apply_defaults(&self, object: &mut dyn Object) {
        downcast_mut::<K>(object).apply_defaults();
    }

    fn prepare_create(&self, object: &mut dyn Object) {
        let object = downcast_mut::<K>(object);
        let meta = object.metadata_mut();
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        meta.self_link = None;
        // If the kind does not track generations, the object keeps the generation that its creator
        // sent.
        meta.generation = if K::TRACKS_GENERATION {
            Some(1)
        } else {
            meta.generation.filter(|sent| *sent > 0)
        };
        object.prepare_create();
    }

    fn prepare_update(&self, new: &mut dyn Object, old: &dyn Object) {
        let (new, old) = (downcast_mut::<K>(new), downcast::<K>(old));
        meta::keep_server_fields(new.metadata_mut(), old.metadata());
        new.prepare_update(old);
        if new.increments_generation(old) {
            new.metadata_mut().generation = Some(old.metadata().generation.unwrap_or(0) + 1);
        }
    }

    fn prepare_status(&self, new: &mut dyn Object, old: &dyn Object) {
        let (new, old) = (downcast_mut::<K>(new), downcast::<K>(old));
        meta::keep_server_fields(new.metadata_mut(), old.metadata());
        new.prepare_status(old);
    }

    fn validate(&self, object: &dyn Object) -> FieldErrors {
        let object = downcast::<K>(object);
        let mut errors = meta::validate(
            object.metadata(),
            K::NAME,
            K::resource_type().is_namespaced(),
        );
        errors.extend(validate_finalizers::<K>(object.metadata()));
        errors.extend(object.validate());
        errors
    }

    fn validate_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        let (new, old) = (downcast::<K>(new), downcast::<K>(old));
        let mut errors = meta::validate_update(new.metadata(), old.metadata());
        errors.extend(validate_finalizers::<K>(new.metadata()));
        errors.extend(new.validate_update(old));
        errors
    }

    fn validate_status(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        let (new, old) = (downcast::<K>(new), downcast::<K>(old));
        let mut errors = meta::validate_update(new.metadata(), old.metadata());
        errors.extend(validate_finalizers::<K>(new.metadata()));
        errors.extend(new.validate_status(old));
        errors
    }

    fn subresource(&self, name: &str) -> Option<&dyn UpdateStrategy> {
        Some(
            K::SUBRESOURCES
                .iter()
                .find(|subresource| subresource.name == name)?,
        )
    }

    fn validate_meta_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        let mut errors = meta::validate_update(new.meta(), old.meta());
        errors.extend(validate_finalizers::<K>(new.meta()));
        errors
    }

    fn warnings(&self, new: &dyn Object, old: Option<&dyn Object>) -> Vec<String> {
        downcast::<K>(new).warnings(old.map(downcast::<K>))
    }

    fn grace(&self, object: &dyn Object, requested: Option<i64>) -> Grace {
        downcast::<K>(object).grace(requested)
    }

    fn orphans_by_default(&self) -> bool {
        K::ORPHANS_BY_DEFAULT
    }

    fn deletion_warning(&self) -> &'static str {
        K::DELETION_WARNING
    }

    fn returns_deleted_object(&self) -> bool {
        K::RETURN_DELETED_OBJECT
    }

    fn begin_deletion(&self, object: &mut dyn Object) {
        downcast_mut::<K>(object).begin_deletion();
    }

    fn is_removal_blocked(&self, object: &dyn Object) -> bool {
        object
            .meta()
            .finalizers
            .as_ref()
            .is_some_and(|finalizers| !finalizers.is_empty())
            || downcast::<K>(object).is_removal_blocked()
    }

    fn field(&self, object: &dyn Object, path: &str) -> Option<String> {
        match path {
            "metadata.name" => Some(object.meta().name().to_owned()),
            "metadata.namespace" if K::resource_type().is_namespaced() => {
                Some(object.meta().namespace().to_owned())
            }
            _ => downcast::<K>(object).field(path),
        }
    }

    fn is_selectable(&self, path: &str) -> bool {
        match path {
            "metadata.name" => true,
            "metadata.namespace" => K::resource_type().is_namespaced(),
            _ => K::SELECTABLE_FIELDS.contains(&path),
        }
    }

    fn has_status(&self) -> bool {
        K::has_status()
    }

    fn allow_create_on_update(&self) -> bool {
        K::ALLOW_CREATE_ON_UPDATE
    }

    fn allow_unconditional_update(&self) -> bool {
        K::ALLOW_UNCONDITIONAL_UPDATE
    }

    fn same(&self, a: &dyn Object, b: &dyn Object) -> bool {
        let (a, b) = (downcast::<K>(a), downcast::<K>(b));
        if a.metadata() == b.metadata() {
            return a == b;
        }
        if !meta::same(a.metadata(), b.metadata()) {
            return false;
        }
        // The metadata differs only in the ignored fields, so compare a copy with equal metadata.
        let mut a = caravel_codec::clone(a);
        a.metadata_mut().clone_from(b.metadata());
        a == *b
    }

    fn copy_of(&self, object: &dyn std::any::Any) -> Option<Box<dyn Object>> {
        Some(object.downcast_ref::<K>()?.clone_object())
    }
}
