//! The rules of one kind: a handful of small functions, all with a sensible provided body.
//!
//! Follows `k8s.io/apiserver/pkg/registry/rest` (create, update and delete strategies). A strategy never reads
//! anything but its arguments.

use caravel_api::{FieldErrors, Kind};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;

pub use crate::meta::NameRule;

/// How an object is taken away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// At once (where no finalizer holds it).
    Immediate,
    /// It is marked, and goes when its owner is done or after this many seconds.
    After(i64),
}

/// The rules of a subresource other than `status` and `scale`.
pub struct Subresource<K> {
    pub name: &'static str,
    /// It gets the new object and the old one, and resets what the subresource may not change.
    pub prepare: fn(&mut K, &K),
    pub validate: fn(&K, &K) -> FieldErrors,
}

/// The rules of one kind.
///
/// Order of use on create: `apply_defaults`, `prepare_create`, `validate`; on update: `apply_defaults`,
/// `prepare_update`, `validate_update`; on an update of the status: `apply_defaults`, `prepare_status`,
/// `validate_status`. Metadata is validated by [`Resource`](crate::Resource), not here.
pub trait Strategy: Kind {
    /// What `metadata.name` must be.
    const NAME: NameRule = NameRule::DnsSubdomain;

    /// Whether a new object starts with the `metadata.generation` 1.
    const GENERATION: bool = false;

    /// Do dependents outlive an object whose deletion does not say what becomes of them? Upstream's oldest kinds have it so.
    const ORPHANS: bool = false;

    /// What whoever deletes without saying so should know.
    const DELETION_WARNING: &'static str = "";

    /// Whether the response to a deletion is the object even if it is gone at once. Otherwise it is a Status.
    const RETURN_DELETED_OBJECT: bool = false;

    /// Whether a PUT creates the object if it does not exist.
    const ALLOW_CREATE_ON_UPDATE: bool = false;

    /// Whether a PUT may omit the resourceVersion, and so replace any version.
    const ALLOW_UNCONDITIONAL_UPDATE: bool = true;
    /// May finalizers have names without a domain? Upstream's extensions of the API take them.
    const ANY_FINALIZER: bool = false;

    /// Does it hold JSON of others, in which an empty list or map means something?
    const KEEPS_EMPTIES: bool = false;

    /// Are quantities found by the schema when the object is decoded? Slower than [`amounts`](Self::amounts), and misses none.
    const QUANTITIES_BY_SCHEMA: bool = false;

    /// Fields that a field selector may name beside `metadata.name` and `metadata.namespace`.
    const FIELDS: &'static [&'static str] = &[];

    const SUBRESOURCES: &'static [Subresource<Self>] = &[];

    /// Brings what decoding left in several forms into one (canonical quantities, zero = absent where upstream
    /// omits it). `caravel_schema::equality` handles the spellings that clients can still see.
    fn normalise(&mut self) {}

    /// The quantities of the object that its creator wrote: one that is none is refused where the object is decoded, as upstream's
    /// decoder does.
    fn amounts(&self) -> Vec<&Amount> {
        Vec::new()
    }

    fn apply_defaults(&mut self) {}

    /// Drops what a creator may not say (status), fills what the server says.
    fn prepare_create(&mut self) {}

    /// Puts back what a writer of the object itself may not change (status).
    fn prepare_update(&mut self, old: &Self) {
        let _ = old;
    }

    /// Puts back what a writer of the status may not change (everything else).
    fn prepare_status(&mut self, old: &Self) {
        let _ = old;
    }

    /// Whether an update increments the generation.
    fn desired_changed(&self, old: &Self) -> bool {
        let _ = old;
        false
    }

    /// What is wrong with a new object.
    fn validate(&self) -> FieldErrors {
        FieldErrors::new()
    }

    /// What is wrong with this object in the place of `old`.
    fn validate_update(&self, old: &Self) -> FieldErrors {
        let _ = old;
        self.validate()
    }

    /// What is wrong with this object's status in the place of `old`'s.
    fn validate_status(&self, old: &Self) -> FieldErrors {
        let _ = old;
        FieldErrors::new()
    }

    /// What the writer should know although it is allowed; goes into `Warning` headers.
    fn warnings(&self, old: Option<&Self>) -> Vec<String> {
        let _ = old;
        Vec::new()
    }

    /// How this object goes when `requested` seconds of grace are asked for (`None`: the kind's default).
    fn grace(&self, requested: Option<i64>) -> Grace {
        let _ = requested;
        Grace::Immediate
    }

    /// Called when the deletion time is set on an object that stays for now.
    fn begin_deletion(&mut self) {}

    /// Is there something beside `metadata.finalizers` that keeps a deleted object in place?
    fn held(&self) -> bool {
        false
    }

    /// The value of a selectable field; `None` where the kind has no such selectable field.
    fn field(&self, path: &str) -> Option<String> {
        let _ = path;
        None
    }

    /// Is there a `status` subresource?
    fn has_status() -> bool {
        Self::resource_type().subresource("status").is_some()
    }

    /// This object from the JSON that is stored (which is in the storage version).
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
/// | `desired_changed` | Any change of the spec counts. |
macro_rules! spec_and_status {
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
    (desired_changed) => {
        fn desired_changed(&self, old: &Self) -> bool {
            self.spec != old.spec
        }
    };
    ($first:ident, $($more:ident),+) => {
        $crate::strategy::spec_and_status!($first);
        $( $crate::strategy::spec_and_status!($more); )+
    };
}

pub(crate) use spec_and_status;
