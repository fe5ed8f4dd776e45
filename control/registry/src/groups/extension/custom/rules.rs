//! Decodes, defaults and validates the objects of one version of a custom resource. `Rules`
//! implements the same `Resource` trait as the built-in kinds. A `Custom` is one object.
//!
//! A written object is pruned, defaulted and validated in the request's version, and is pruned
//! again for the storage version. A stored object is pruned and defaulted when it is served.
//!
//! Follows `apiextensions-apiserver/pkg/registry/customresource` (`strategy.go`,
//! `status_strategy.go`, `validator.go`).

use caravel_api::definition::CustomResourceInfo;
use caravel_api::jsonpath::JsonPath;
use caravel_api::{FieldError, FieldErrors, ObjectMetaExt, Path, ResourceType};
use caravel_cel::{Budget, with_stack};
use caravel_schema::strict::Violation;
use caravel_schema::structural::TooManyDefaults;
use caravel_schema::tree::{Schema, TypeRef};
use caravel_schema::{Structural, unknown_fields};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceValidation, WebhookConversion,
};
use serde::Deserialize;
use serde_json::Value;

use super::embedded;
use super::read::Identity;
use super::{Custom, Replicas};
use crate::decoding::decode::DecodeError;
use crate::groups::extension::blocking::blocking;
use crate::meta::{self, NameRule};
use crate::object::Object;
use crate::resource::Resource;
use crate::strategy::Grace;
use crate::validation::error_list::ErrorList;

/// The parsed schema, subresources and selectable fields of one version of a CRD.
pub struct Rules {
    /// The kind and API version that objects are decoded as.
    identity: Identity,
    namespaced: bool,
    has_status: bool,
    /// The CRD's legacy `spec.preserveUnknownFields`, which disables pruning.
    preserves_unknown: bool,
    /// The structural schema, which prunes, defaults and validates objects.
    schema: Structural,
    /// The same schema as a tree of field types, for managedFields and patches.
    shapes: Schema,
    /// The `apiVersion` and schema of the storage version, if that is not this version.
    storage_version: Option<(String, Structural)>,
    /// The name and the parsed path of each selectable field.
    fields: Vec<(String, JsonPath)>,
    /// The field paths of the `scale` subresource, if there is one.
    replicas: Option<Replicas>,
    webhook: Option<WebhookConversion>,
}

/// The part of an object that a write can change.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Whole,
    Status,
}

impl Rules {
    pub(super) fn new(resource_type: &ResourceType) -> Rules {
        // `crd.version` is this version's index in the CRD's `spec.versions`.
        let crd = resource_type.custom.as_deref();
        let version = crd.map(CustomResourceInfo::version);
        let schema = crd
            .map(|crd| schema_of(crd, crd.version))
            .unwrap_or_default();
        let preserves_unknown =
            crd.is_some_and(|crd| crd.definition.spec.preserve_unknown_fields == Some(true));
        let storage_version = crd
            .filter(|_| !resource_type.is_storage_version())
            .map(|crd| {
                let versions = &crd.definition.spec.versions;
                let storage_index = versions.iter().position(|version| version.storage);
                let api_version = format!("{}/{}", resource_type.group, crd.storage_version());
                (
                    api_version,
                    schema_of(crd, storage_index.unwrap_or(crd.version)),
                )
            });
        let fields = version.and_then(|version| version.selectable_fields.as_ref());
        let fields = fields.into_iter().flatten().filter_map(|field| {
            let name = field.json_path.trim_start_matches('.').to_owned();
            Some((name, JsonPath::parse(&field.json_path).ok()?))
        });
        Rules {
            identity: Identity {
                kind: resource_type.kind.to_string(),
                version: resource_type.version.to_string(),
                api_version: resource_type.api_version(),
            },
            namespaced: resource_type.is_namespaced(),
            has_status: resource_type.subresource("status").is_some(),
            preserves_unknown,
            shapes: schema.shapes(preserves_unknown),
            schema,
            storage_version,
            fields: fields.collect(),
            replicas: crd.and_then(CustomResourceInfo::scale).map(Replicas::new),
            webhook: crd.and_then(webhook_of),
        }
    }

    /// Returns the types of the kind's fields, which managedFields and patches need.
    pub fn types(&self) -> TypeRef<'_> {
        self.shapes.root()
    }

    pub fn replicas(&self) -> Option<&Replicas> {
        self.replicas.as_ref()
    }

    /// The CRD's conversion webhook, if its strategy is `Webhook`.
    pub fn conversion_webhook(&self) -> Option<&WebhookConversion> {
        self.webhook.as_ref()
    }

    /// Decodes a stored object in the version that it is stored in, without pruning, defaulting or
    /// converting it.
    pub fn decode_verbatim(&self, json: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(self.identity.read_verbatim(json)?))
    }

    /// The CEL type of whole objects; `dyn` if the schema does not list their fields.
    pub(crate) fn cel_type(&self) -> caravel_cel::Type {
        match self.preserves_unknown || self.schema.preserve {
            true => caravel_cel::Type::DYN,
            false => self.schema.cel_type(true),
        }
    }

    /// Returns the violations of strict decoding: first the duplicate fields, then the unknown
    /// ones.
    pub fn unknown(&self, json: &[u8]) -> Vec<Violation> {
        let mut found = unknown_fields(json, self.types());
        found.sort_by_key(|violation| matches!(violation, Violation::Unknown(_)));
        found
    }

    /// A copy of the object without the nulls that its schema does not allow.
    pub fn without_invalid_nulls(&self, object: &Value) -> Value {
        let mut kept = object.clone();
        self.schema.drop_nulls(&mut kept);
        kept
    }

    /// Returns a stored object's JSON in this version, pruned and defaulted.
    pub fn shown(&self, json: &[u8]) -> Result<Vec<u8>, DecodeError> {
        Ok(self.read_stored(json)?.to_vec())
    }

    fn read_stored(&self, json: &[u8]) -> Result<Custom, DecodeError> {
        let mut object = self.identity.read_stored(json)?;
        if !self.preserves_unknown {
            object.prune(&self.schema);
        }
        object.apply_defaults(&self.schema);
        Ok(object)
    }

    fn read(&self, value: Value) -> Result<Custom, DecodeError> {
        let mut object = self.identity.read(value)?;
        if !self.preserves_unknown {
            object.prune(&self.schema);
        }
        Ok(object)
    }

    /// Refuses an object that defaulting made too large, or that has the wrong `kind`. Then checks:
    ///
    /// 1. The OpenAPI schema.
    /// 2. The fields of the `scale` subresource.
    /// 3. The embedded objects.
    /// 4. The uniqueness of list items.
    /// 5. The CEL rules, unless an earlier error prevents them from running.
    ///
    /// `Part::Status` limits the first two steps to the status, and skips the third.
    fn validate_content(&self, new: &Custom, old: Option<&Custom>, part: Part) -> FieldErrors {
        if new.defaults_too_large {
            return FieldErrors(vec![FieldError::forbidden(
                &Path::root(),
                TooManyDefaults.to_string(),
            )]);
        }
        if new.string_field("kind") != self.identity.kind {
            let mut error_list = ErrorList::new();
            let detail = format!("must be {}", self.identity.kind);
            error_list.push(FieldError::invalid(
                &Path::new("kind"),
                new.string_field("kind"),
                detail,
            ));
            return error_list.into_errors();
        }
        let (value, old_value) = (new.value(), old.map(Custom::value));
        let mut errors = self.schema_errors(&value, old_value.as_ref(), part);
        errors.extend(self.scale_errors(&value, part));
        if part == Part::Whole {
            // Validate the objects that are marked `x-kubernetes-embedded-resource`.
            embedded::validate(&self.schema, &value, &Path::root(), &mut errors);
        }
        // Duplicates in lists of the type `set` or `map` are reported only if the old object had
        // none, so that a stored object with duplicates stays writable.
        let find_duplicates = |value: &Value| self.schema.duplicates(value, &Path::root());
        let had_duplicates = old_value
            .as_ref()
            .is_some_and(|old| !find_duplicates(old).is_empty());
        if !had_duplicates {
            errors.extend(find_duplicates(&value));
        }
        if self.schema.has_rules {
            self.add_cel_errors(value, old_value, &mut errors);
        }
        FieldErrors(errors)
    }

    /// Validates `part` of an object against the OpenAPI schema.
    fn schema_errors(&self, value: &Value, old: Option<&Value>, part: Part) -> Vec<FieldError> {
        if part == Part::Whole {
            return self.schema.judge(value, old, &Path::root());
        }
        let (Some(schema), Some(status)) =
            (self.schema.properties.get("status"), value.get("status"))
        else {
            return Vec::new();
        };
        let old_status = old.and_then(|old| old.get("status"));
        schema.judge(status, old_status, &Path::new("status"))
    }

    /// Validates the fields of the `scale` subresource that are in `part`.
    fn scale_errors(&self, value: &Value, part: Part) -> Vec<FieldError> {
        let mut errors = ErrorList::new();
        if let Some(replicas) = &self.replicas {
            if part == Part::Whole {
                replicas.validate_spec(&mut errors, value);
            }
            replicas.validate_status(&mut errors, value);
        }
        errors.into_errors().0
    }

    /// Runs the CEL rules, unless one of the `errors` so far prevents that.
    fn add_cel_errors(&self, value: Value, old: Option<Value>, errors: &mut Vec<FieldError>) {
        if errors.iter().any(blocks_rules) {
            let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            errors.push(FieldError::invalid(&Path::root(), Value::Null, detail));
            return;
        }
        let (value, old) = (reduce_metadata(value), old.map(reduce_metadata));
        // `blocking` provides the large stack that CEL needs.
        errors.extend(blocking(|| {
            self.schema
                .broken_rules(&value, old.as_ref(), &Path::root(), &mut Budget::default())
        }));
    }
}

/// Whether this error prevents CEL rules from running. They rely on the schema's types, sizes and
/// required fields.
fn blocks_rules(error: &FieldError) -> bool {
    use caravel_api::field::FieldErrorKind::*;
    matches!(
        error.kind,
        NotSupported | Required | TooLong | TooMany | TypeInvalid
    )
}

/// Reduces the metadata to `name` and `generateName`, which is all that CEL rules may read.
fn reduce_metadata(mut object: Value) -> Value {
    if let Some(Value::Object(meta)) = object.get_mut("metadata") {
        meta.retain(|key, _| matches!(key.as_str(), "name" | "generateName"));
    }
    object
}

/// Reads the conversion webhook from the stored CRD, if its conversion strategy is `Webhook`.
fn webhook_of(crd: &CustomResourceInfo) -> Option<WebhookConversion> {
    #[derive(Deserialize)]
    struct Stored {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        conversion: CustomResourceConversion,
    }
    let conversion = serde_json::from_slice::<Stored>(&crd.source.json)
        .ok()?
        .spec
        .conversion;
    conversion
        .webhook
        .filter(|_| conversion.strategy == "Webhook")
}

/// Reads the schema of one version from the stored CRD.
fn schema_of(crd: &CustomResourceInfo, version: usize) -> Structural {
    #[derive(Deserialize)]
    struct Stored {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        versions: Vec<Version>,
    }
    #[derive(Deserialize)]
    struct Version {
        schema: Option<Box<serde_json::value::RawValue>>,
    }
    let read = || -> Option<Structural> {
        let stored: Stored = serde_json::from_slice(&crd.source.json).ok()?;
        let schema = stored.spec.versions.into_iter().nth(version)?.schema?;
        let schema: CustomResourceValidation =
            caravel_codec::from_slice(schema.get().as_bytes()).ok()?;
        Structural::read(schema.open_api_v3_schema.as_ref()?).ok()
    };
    // If the schema is missing or unreadable, all fields are preserved so that no data is lost.
    with_stack(read).unwrap_or(Structural {
        preserve: true,
        ..Structural::default()
    })
}

fn downcast(object: &dyn Object) -> &Custom {
    object
        .typed()
        .expect("a resource is called with objects of its own kind")
}

fn downcast_mut(object: &mut dyn Object) -> &mut Custom {
    object
        .typed_mut()
        .expect("a resource is called with objects of its own kind")
}

impl Resource for Rules {
    fn serves(&self, resource_type: &ResourceType) -> bool {
        resource_type.kind == self.identity.kind
            && resource_type.api_version() == self.identity.api_version
    }

    fn decode(&self, body: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
        let value = serde_json::from_slice(body).map_err(|cause| DecodeError::Syntax {
            kind: self.identity.kind.clone(),
            cause: cause.to_string(),
        })?;
        self.from_value(value)
    }

    fn from_value(&self, value: Value) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(self.read(value)?))
    }

    fn decode_stored(&self, json: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
        Ok(Box::new(self.read_stored(json)?))
    }

    fn encode_stored(&self, object: &dyn Object) -> Vec<u8> {
        let Some((api_version, schema)) = &self.storage_version else {
            // This version is the storage version.
            return object.to_vec();
        };
        let mut object = downcast(object).clone();
        object
            .members
            .insert("apiVersion".to_owned(), api_version.as_str().into());
        if !self.preserves_unknown {
            object.prune(schema);
        }
        object.to_vec()
    }

    fn apply_defaults(&self, object: &mut dyn Object) {
        downcast_mut(object).apply_defaults(&self.schema);
    }

    fn prepare_create(&self, object: &mut dyn Object) {
        let object = downcast_mut(object);
        object.meta.deletion_timestamp = None;
        object.meta.deletion_grace_period_seconds = None;
        object.meta.self_link = None;
        object.meta.generation = Some(1);
        if self.has_status {
            object.members.remove("status");
        }
    }

    fn prepare_update(&self, new: &mut dyn Object, old: &dyn Object) {
        let (new, old) = (downcast_mut(new), downcast(old));
        meta::keep_server_fields(&mut new.meta, &old.meta);
        if self.has_status {
            match old.members.get("status") {
                Some(status) => new.members.insert("status".to_owned(), status.clone()),
                None => new.members.remove("status"),
            };
        }
        // `members` has all top-level fields except `metadata`.
        if new.members != old.members {
            new.meta.generation = Some(old.meta.generation.unwrap_or(0) + 1);
        }
    }

    fn prepare_status(&self, new: &mut dyn Object, old: &dyn Object) {
        let (new, old) = (downcast_mut(new), downcast(old));
        // The result is the old object with the new status.
        let status = new.members.remove("status");
        *new = Custom {
            defaults_too_large: new.defaults_too_large,
            ..old.clone()
        };
        match status {
            Some(status) => new.members.insert("status".to_owned(), status),
            None => new.members.remove("status"),
        };
    }

    fn validate(&self, object: &dyn Object) -> FieldErrors {
        let object = downcast(object);
        let mut errors = meta::validate(&object.meta, NameRule::DnsSubdomain, self.namespaced);
        errors.extend(self.validate_content(object, None, Part::Whole).0);
        errors
    }

    fn validate_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        let (new, old) = (downcast(new), downcast(old));
        let mut errors = meta::validate_update(&new.meta, &old.meta);
        errors.extend(self.validate_content(new, Some(old), Part::Whole).0);
        errors
    }

    fn validate_status(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        let (new, old) = (downcast(new), downcast(old));
        let mut errors = meta::validate_update(&new.meta, &old.meta);
        errors.extend(self.validate_content(new, Some(old), Part::Status).0);
        errors
    }

    fn validate_meta_update(&self, new: &dyn Object, old: &dyn Object) -> FieldErrors {
        meta::validate_update(new.meta(), old.meta())
    }

    /// Warns about each added finalizer whose name is neither qualified nor standard.
    fn warnings(&self, new: &dyn Object, old: Option<&dyn Object>) -> Vec<String> {
        let names = |object: &dyn Object| object.meta().finalizers.clone().unwrap_or_default();
        let known = old.map(names).unwrap_or_default();
        let mut added = names(new);
        added.retain(|name| !known.contains(name));
        added.sort();
        let warning = |name: String| {
            let path_hint = if name.contains('.') {
                " including a path (/)"
            } else {
                ""
            };
            let standard = ["orphan", "foregroundDeletion", "kubernetes"];
            (!name.contains('/') && !standard.contains(&name.as_str())).then(|| {
                format!("metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path_hint} to avoid accidental conflicts with other finalizer writers")
            })
        };
        added.into_iter().filter_map(warning).collect()
    }

    fn grace(&self, _: &dyn Object, _: Option<i64>) -> Grace {
        Grace::Immediate
    }

    /// Whether a deletion orphans the object's dependents by default.
    fn orphans_by_default(&self) -> bool {
        false
    }

    fn deletion_warning(&self) -> &'static str {
        ""
    }

    fn begin_deletion(&self, _: &mut dyn Object) {}

    /// Whether a finalizer delays the object's removal.
    fn is_removal_blocked(&self, object: &dyn Object) -> bool {
        let finalizers = object.meta().finalizers.as_ref();
        finalizers.is_some_and(|finalizers| !finalizers.is_empty())
    }

    fn field(&self, object: &dyn Object, path: &str) -> Option<String> {
        match path {
            "metadata.name" => return Some(object.meta().name().to_owned()),
            "metadata.namespace" if self.namespaced => {
                return Some(object.meta().namespace().to_owned());
            }
            _ => {}
        }
        let (_, json_path) = self.fields.iter().find(|(name, _)| name == path)?;
        let value = object.to_value();
        Some(match json_path.first(&value) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        })
    }

    fn is_selectable(&self, path: &str) -> bool {
        match path {
            "metadata.name" => true,
            "metadata.namespace" => self.namespaced,
            _ => self.fields.iter().any(|(name, _)| name == path),
        }
    }

    fn has_status(&self) -> bool {
        self.has_status
    }

    fn allow_create_on_update(&self) -> bool {
        false
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    fn same(&self, a: &dyn Object, b: &dyn Object) -> bool {
        let (a, b) = (downcast(a), downcast(b));
        meta::same(&a.meta, &b.meta) && a.members == b.members
    }
}
