//! The [`Strategy`] trait, with which a kind defines its defaults, validation and deletion. Every
//! method has a default implementation.
//!
//! A strategy never reads the datastore, so it sees only the objects that it is given. Follows
//! `k8s.io/apiserver/pkg/registry/rest` (create, update and delete strategies).

pub mod members;
pub mod ownership;

use caravel_api::{FieldErrors, Kind};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

pub use crate::meta::NameRule;

/// The grace period of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// The object is removed at once, unless it has a finalizer.
    Immediate,
    /// The object gets a deletion timestamp with a grace period of this many seconds.
    After(i64),
}

/// The rules of a subresource other than `status` and `scale`.
pub struct Subresource<K> {
    pub name: &'static str,
    /// Resets the fields that the subresource may not change. The arguments are the new and the old
    /// object.
    pub prepare: fn(&mut K, &K),
    pub validate: fn(&K, &K) -> FieldErrors,
}

/// The behaviour that is specific to one kind. The API server calls the methods in this order:
///
/// - Create: `apply_defaults`, `prepare_create`, `validate`.
/// - Update: `apply_defaults`, `prepare_update`, `validate_update`.
/// - Status update: `apply_defaults`, `prepare_status`, `validate_status`.
///
/// [`Resource`](crate::Resource) validates the metadata.
pub trait Strategy: Kind {
    /// The syntax of `metadata.name`.
    const NAME: NameRule = NameRule::DnsSubdomain;

    /// Whether a new object starts with the `metadata.generation` 1.
    const TRACKS_GENERATION: bool = false;

    /// Whether a deletion without a `propagationPolicy` orphans the dependents, as it does for
    /// upstream's oldest kinds.
    const ORPHANS_BY_DEFAULT: bool = false;

    /// The warning for a deletion without a `propagationPolicy`, or empty for none.
    const DELETION_WARNING: &'static str = "";

    /// Whether the response to a deletion contains the object, even if the object is removed at
    /// once. Otherwise the response is a Status.
    const RETURN_DELETED_OBJECT: bool = false;

    /// Whether a PUT creates the object if it does not exist.
    const ALLOW_CREATE_ON_UPDATE: bool = false;

    /// Whether a PUT may omit the resourceVersion, and so replace any version.
    const ALLOW_UNCONDITIONAL_UPDATE: bool = true;
    /// Whether finalizers may lack a domain prefix, as upstream allows for a few kinds.
    const ALLOW_UNQUALIFIED_FINALIZERS: bool = false;

    /// Whether decoding keeps empty lists and maps, because the kind embeds JSON in which they are
    /// significant.
    const KEEPS_EMPTY_COLLECTIONS: bool = false;

    /// Whether the decoder finds the object's quantities by walking the schema, instead of calling
    /// [`quantities`](Self::quantities). Walking the schema is slower, but cannot miss a field.
    const QUANTITIES_BY_SCHEMA: bool = false;

    /// Fields that a field selector may name beside `metadata.name` and `metadata.namespace`.
    const SELECTABLE_FIELDS: &'static [&'static str] = &[];

    const SUBRESOURCES: &'static [Subresource<Self>] = &[];

    /// Converts a decoded object to its canonical form: quantities are canonical, and zero values
    /// that upstream omits are removed. Two normalised objects may still write the same value
    /// differently in JSON; use `caravel_schema::equality` to compare such objects.
    fn normalise(&mut self) {}

    /// Returns the object's quantities. The decoder rejects the object if a quantity cannot be
    /// parsed, as upstream's decoder does.
    fn quantities(&self) -> Vec<&Quantity> {
        Vec::new()
    }

    fn apply_defaults(&mut self) {}

    /// Clears the fields that a client may not set on create, such as the status, and sets those
    /// that the server owns.
    fn prepare_create(&mut self) {}

    /// Restores the fields that an update of the main resource may not change, such as the status.
    fn prepare_update(&mut self, old: &Self) {
        let _ = old;
    }

    /// Restores the fields that a status update may not change, such as the spec.
    fn prepare_status(&mut self, old: &Self) {
        let _ = old;
    }

    /// Whether an update increments the generation.
    fn increments_generation(&self, old: &Self) -> bool {
        let _ = old;
        false
    }

    /// Validates a new object.
    fn validate(&self) -> FieldErrors {
        FieldErrors::new()
    }

    /// Validates this object as an update of `old`.
    fn validate_update(&self, old: &Self) -> FieldErrors {
        let _ = old;
        self.validate()
    }

    /// Validates this object as a status update of `old`.
    fn validate_status(&self, old: &Self) -> FieldErrors {
        let _ = old;
        FieldErrors::new()
    }

    /// Returns warnings about a valid write, for the response's `Warning` headers.
    fn warnings(&self, old: Option<&Self>) -> Vec<String> {
        let _ = old;
        Vec::new()
    }

    /// Returns the grace period of a deletion. If `requested` is `None`, the kind's default
    /// applies.
    fn grace(&self, requested: Option<i64>) -> Grace {
        let _ = requested;
        Grace::Immediate
    }

    /// Called when an object gets its deletion timestamp, but is not removed yet.
    fn begin_deletion(&mut self) {}

    /// Whether something other than `metadata.finalizers` delays the object's removal.
    fn is_removal_blocked(&self) -> bool {
        false
    }

    /// The value of a selectable field; `None` where the kind has no such selectable field.
    fn field(&self, path: &str) -> Option<String> {
        let _ = path;
        None
    }

    /// Whether the kind has a `status` subresource.
    fn has_status() -> bool {
        Self::resource_type().subresource("status").is_some()
    }

    /// Decodes stored JSON, which is in the storage version.
    fn from_stored(json: &[u8]) -> Result<Self, serde_json::Error> {
        caravel_codec::from_slice(json)
    }

    /// The JSON to store, in the storage version.
    fn to_stored(&self) -> Vec<u8> {
        caravel_codec::to_vec(self)
    }
}

/// Implements the named methods of [`Strategy`] in the usual way for a kind with a `spec` or a `status`.
///
/// | Method | Effect |
/// |---|---|
/// | `prepare_create` | The status starts empty. |
/// | `prepare_update` | An update of the object keeps the old status. |
/// | `prepare_status` | An update of the status keeps the old spec. |
/// | `increments_generation` | Any change of the spec increments the generation. |
macro_rules! standard_methods {
    (prepare_create) => {
        fn prepare_create(&mut self) {
            self.status = Some(Default::default());
        }
    };
    (prepare_update) => {
        fn prepare_update(&mut self, old: &Self) {
            self.status.clone_from(&old.status);
        }
    };
    (prepare_status) => {
        fn prepare_status(&mut self, old: &Self) {
            if self.spec != old.spec {
                self.spec.clone_from(&old.spec);
            }
        }
    };
    (increments_generation) => {
        fn increments_generation(&self, old: &Self) -> bool {
            self.spec != old.spec
        }
    };
    ($first:ident, $($more:ident),+) => {
        $crate::strategy::standard_methods!($first);
        $( $crate::strategy::standard_methods!($more); )+
    };
}

pub(crate) use standard_methods;
