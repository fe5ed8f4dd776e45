//! A request as admission webhooks and policies see it: its attributes, and its objects as JSON.
//!
//! A webhook gets the objects in the API version that its rule matches. For example, a client
//! updates a HorizontalPodAutoscaler in `autoscaling/v2`, and a rule names only `autoscaling/v1`.
//! [`Request::matched_version`] then returns v1, and [`Request::in_version`] converts the objects
//! to it. In this file, an API *version* of a resource is a [`ResourceType`].
//!
//! A few requests have a *special body*, whose kind is not the resource's own, such as the Scale of
//! the subresource `scale`. A Scale is derived from the stored object, and converted back after a
//! mutation. Other special bodies, such as an Eviction, arrive as JSON and are never converted.

use super::Dynamic;
use super::matching::{Matcher, Subject};
use crate::conversion;
use crate::encoding::scale;
use crate::encoding::version::{from_value, to_value};
use crate::request::context::Annotations;
use crate::request::target::Target;
use bytes::Bytes;
use caravel_api::{ApiError, Kind, ResourceType, ResourceTypeRef};
use caravel_auth::UserInfo;
use caravel_registry::Object;
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

/// The origin of a request: its user, its audit annotations, and whether it is a dry run.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// The dependencies that all webhooks and policies share, such as the store.
    pub dynamic: &'a Dynamic,
    pub user: &'a UserInfo,
    /// Collects audit annotations and warnings. `None` for a write from inside this process.
    pub annotations: Option<&'a Annotations>,
    pub dry_run: bool,
}

/// The webhook responses so far, which are reused when the write is retried. The key is the memory
/// address of the `Webhook`, and the AdmissionRequest that was sent to it.
type Responses = HashMap<(usize, Bytes), Result<Bytes, String>>;

pub(super) struct Request<'a> {
    pub caller: Caller<'a>,
    /// The object that the request addresses. `target.version` is the version that the client used.
    pub target: Target,
    pub operation: &'static str,
    pub responses: Mutex<Responses>,
    /// The request's CreateOptions, UpdateOptions or the like.
    options: Value,
    /// The versions in which a rule can match this request. The client's version is the first.
    equivalent_versions: Vec<ResourceTypeRef>,
    /// The group, version and kind of a special body, or `None` for an ordinary request.
    special_body_kind: Option<(&'static str, &'static str, &'static str)>,
}

/// The new and the old object as JSON, in one API version. An absent object is null.
pub(super) struct NewAndOld {
    pub version: ResourceTypeRef,
    pub new: Value,
    pub old: Arc<Value>,
    /// The CEL variables `object`, `oldObject`, `request` and `namespaceObject`, each built on
    /// first use.
    pub variables: [OnceLock<caravel_cel::Value>; 4],
}

impl NewAndOld {
    pub(super) fn new(version: ResourceTypeRef, new: Value, old: Arc<Value>) -> Arc<Self> {
        Arc::new(Self {
            version,
            new,
            old,
            variables: Default::default(),
        })
    }
}

/// The name of a request's object, and the labels of the new and the old object.
pub(super) struct NameAndLabels {
    name: String,
    /// `[new, old]` for an update, `[new]` for a create, and `[old]` for a deletion.
    labels_new_then_old: Vec<BTreeMap<String, String>>,
}

impl NameAndLabels {
    pub(super) fn of(
        request: &Request<'_>,
        new: Option<&dyn Object>,
        old: Option<&dyn Object>,
    ) -> Self {
        let labels_of = |object: &dyn Object| match request.special_body_kind {
            // The only special body that is derived from these objects is a Scale, without labels.
            Some(_) => BTreeMap::new(),
            None => object.meta().labels.clone().unwrap_or_default(),
        };
        let name_in_body = new.and_then(|new| new.meta().name.as_deref());
        Self {
            name: request.name(name_in_body).to_owned(),
            labels_new_then_old: new.into_iter().chain(old).map(labels_of).collect(),
        }
    }

    pub(super) fn of_json(request: &Request<'_>, objects: &NewAndOld) -> Self {
        let labels = |meta: &Value| {
            let labels = meta["labels"].as_object().into_iter().flatten();
            labels
                .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
                .collect()
        };
        let both = [&objects.new, &*objects.old].into_iter();
        Self {
            name: request
                .name(objects.new["metadata"]["name"].as_str())
                .to_owned(),
            labels_new_then_old: both
                .filter_map(|object| object.get("metadata"))
                .map(labels)
                .collect(),
        }
    }
}

impl<'a> Request<'a> {
    pub(super) fn new(
        caller: Caller<'a>,
        snapshot: &Snapshot,
        target: &Target,
        operation: &'static str,
        options: Value,
    ) -> Self {
        let (requested, subresource) = (&target.version, target.subresource);
        let catalog = snapshot.catalog();
        // The equivalent versions are those that share the storage and have the same subresource.
        let others = catalog.resource_types().filter(|other| {
            requested.is_stored()
                && other.storage == requested.storage
                && *other != requested
                && (subresource.is_empty() || other.subresource(subresource).is_some())
        });
        let special_body_kind = match (requested.plural.as_str(), subresource) {
            (_, "scale") => Some(("autoscaling", "v1", "Scale")),
            // The remaining special bodies exist only in the core group.
            _ if !requested.group.is_empty() => None,
            ("bindings", _) | (_, "binding") => Some(("", "v1", "Binding")),
            (_, "eviction") => Some(("policy", "v1", "Eviction")),
            (_, "token") => Some(("authentication.k8s.io", "v1", "TokenRequest")),
            (_, "exec") => Some(("", "v1", "PodExecOptions")),
            (_, "attach") => Some(("", "v1", "PodAttachOptions")),
            (_, "portforward") => Some(("", "v1", "PodPortForwardOptions")),
            ("pods", "proxy") => Some(("", "v1", "PodProxyOptions")),
            ("nodes", "proxy") => Some(("", "v1", "NodeProxyOptions")),
            ("services", "proxy") => Some(("", "v1", "ServiceProxyOptions")),
            _ => None,
        };
        Self {
            caller,
            target: target.clone(),
            operation,
            responses: Mutex::default(),
            options,
            equivalent_versions: [requested].into_iter().chain(others).cloned().collect(),
            special_body_kind,
        }
    }

    /// The attributes of this request that rules match on.
    pub(super) fn subject<'n>(&self, name: Option<&'n str>) -> Subject<'_, 'n> {
        Subject {
            versions: &self.equivalent_versions,
            subresource: self.target.subresource,
            operation: self.operation,
            name,
        }
    }

    /// The object's name. On creation it comes from the body, and is empty until a name has been
    /// generated.
    pub(super) fn name<'s>(&'s self, in_body: Option<&'s str>) -> &'s str {
        if self.operation == "CREATE" && self.special_body_kind.is_none() {
            in_body.unwrap_or_default()
        } else {
            &self.target.name
        }
    }

    fn is_namespace(&self) -> bool {
        *self.target.resource_type == *Namespace::resource_type()
    }

    /// The Namespace that the object is in.
    pub(super) fn namespace(&self) -> Result<Option<Arc<Entry>>, ApiError> {
        let (resource_type, name) = (Namespace::resource_type(), &self.target.namespace);
        if name.is_empty() {
            return Ok(None);
        }
        let found = self
            .caller
            .dynamic
            .store
            .snapshot()
            .entry(&resource_type.key("", name));
        match found {
            Some(entry) => Ok(Some(entry)),
            None => Err(ApiError::not_found(resource_type, name)),
        }
    }

    /// The API version in which `matcher` matches this request, or `None` if its rules or selectors
    /// do not match.
    pub(super) fn matched_version(
        &self,
        matcher: &Matcher,
        name_and_labels: &NameAndLabels,
    ) -> Result<Option<&ResourceTypeRef>, ApiError> {
        let Some(version) = matcher.matched_version(&self.subject(Some(&name_and_labels.name)))
        else {
            return Ok(None);
        };
        // The `objectSelector` may match either the new or the old object.
        let is_object_selected = matcher.objects.is_empty()
            || name_and_labels
                .labels_new_then_old
                .iter()
                .any(|labels| matcher.objects.matches(labels));
        if !is_object_selected {
            return Ok(None);
        }
        let is_namespace_selected = if matcher.namespaces.is_empty() {
            true
        } else if self.is_namespace() {
            // A Namespace is matched by its own labels: the new ones in a write to the Namespace
            // itself, and the old ones in a write to a subresource or in a deletion.
            let labels = match self.target.subresource {
                "" => name_and_labels.labels_new_then_old.first(),
                _ => name_and_labels.labels_new_then_old.last(),
            };
            labels.is_some_and(|labels| matcher.namespaces.matches(labels))
        } else {
            // Any other cluster-scoped object matches every `namespaceSelector`.
            self.namespace()?
                .is_none_or(|namespace| matcher.namespaces.matches(&namespace.meta.labels))
        };
        Ok(is_namespace_selected.then_some(version))
    }

    /// The group, version and kind of the request's body in `version`.
    fn body_kind_in<'s>(&self, version: &'s ResourceType) -> (&'s str, &'s str, &'s str) {
        self.special_body_kind
            .unwrap_or((&version.group, &version.version, &version.kind))
    }

    /// `apiVersion` and `kind` of the request's body.
    pub(super) fn type_meta(&self) -> (Value, Value) {
        let (group, version, kind) = self.body_kind_in(&self.target.version);
        (
            format!("{group}/{version}").trim_start_matches('/').into(),
            kind.into(),
        )
    }

    /// The schema of the request's body in `version`.
    pub(super) fn body_schema_in<'s>(
        &self,
        version: &'s ResourceType,
    ) -> caravel_schema::TypeRef<'s> {
        match self.special_body_kind {
            Some(_) => caravel_schema::Schema::untyped(),
            None => caravel_registry::types(version),
        }
    }

    /// An AdmissionRequest without its uid and its objects.
    pub(super) fn attributes(&self, objects: &NewAndOld) -> Value {
        let kind = |version: &ResourceType| {
            let (group, version_name, kind) = self.body_kind_in(version);
            json!({"group": group, "version": version_name, "kind": kind})
        };
        let resource = |version: &ResourceType| json!({"group": version.group.as_str(), "version": version.version.as_str(), "resource": version.plural.as_str()});
        let mut attributes = json!({
            "kind": kind(&objects.version),
            "resource": resource(&objects.version),
            "requestKind": kind(&self.target.version),
            "requestResource": resource(&self.target.version),
            "operation": self.operation,
            "userInfo": self.caller.user,
            "dryRun": self.caller.dry_run,
            "options": self.options,
        });
        let name = self.name(objects.new["metadata"]["name"].as_str());
        // A request for a Namespace names that Namespace in `namespace` too.
        let namespace = if self.is_namespace() {
            name
        } else {
            &self.target.namespace
        };
        for (field, value) in [
            ("name", name),
            ("namespace", namespace),
            ("subResource", self.target.subresource),
            ("requestSubResource", self.target.subresource),
        ] {
            if !value.is_empty() {
                attributes[field] = value.into();
            }
        }
        attributes
    }

    /// A 403 error for this request, such as `pods "x" is forbidden: why`.
    pub(super) fn forbidden(&self, objects: &NewAndOld, why: &str) -> ApiError {
        let (version, meta) = (&self.target.version, &objects.new["metadata"]);
        let name = match self.name(meta["name"].as_str()) {
            "" => meta["generateName"].as_str().unwrap_or_default(),
            name => name,
        };
        ApiError::forbidden_because(&version.group, &version.plural, name, why)
    }

    /// Encodes the objects as JSON in the request's API version, or as Scales for the `scale`
    /// subresource.
    pub(super) async fn encode_objects(
        &self,
        new: Option<&dyn Object>,
        old: Option<&dyn Object>,
    ) -> Result<Arc<NewAndOld>, ApiError> {
        let version = &self.target.version;
        let encode = |object: Option<&dyn Object>| match object {
            None => Ok(Value::Null),
            // Of the special bodies, only a Scale is derived from a stored object.
            Some(object) if self.special_body_kind.is_some() => {
                scale::of(&self.target.resource_type, &object.to_value())
                    .map_err(ApiError::internal)
            }
            Some(object) => Ok(to_value(version, object)),
        };
        let (new, mut old) = (encode(new)?, encode(old)?);
        // In a deletion, a custom resource is still in the version that it was stored in, so its
        // webhook must convert it to the client's version. `convert` ignores `from` in that case.
        if self.operation == "DELETE" && conversion::has_webhook(version) {
            old = self.convert(old, version, version).await?;
        }
        Ok(NewAndOld::new(version.clone(), new, Arc::new(old)))
    }

    /// Decodes the JSON that a webhook or policy has mutated. If the JSON is a Scale, returns a
    /// copy of `object` with the Scale's replica count.
    pub(super) fn decode_mutated(
        &self,
        mutated: &Value,
        object: &dyn Object,
    ) -> Result<Box<dyn Object>, ApiError> {
        if self.special_body_kind.is_none() {
            return from_value(&self.target.version, mutated.clone()).map_err(ApiError::internal);
        }
        let replicas = &mutated["spec"]["replicas"];
        let replica_count = if replicas.is_null() {
            Some(0)
        } else {
            replicas
                .as_i64()
                .and_then(|replica_count| i32::try_from(replica_count).ok())
        };
        let replica_count = replica_count.ok_or_else(|| {
            ApiError::internal(
                "a mutation set spec.replicas to a value that is not a 32-bit integer",
            )
        })?;
        let mut value = object.to_value();
        scale::set_replicas(&self.target.resource_type, &mut value, replica_count);
        self.target
            .resource()
            .from_value(value)
            .map_err(ApiError::internal)
    }

    /// Decodes and defaults the result of a mutation.
    pub(super) fn defaulted(
        &self,
        version: &ResourceType,
        mutated: Value,
    ) -> Result<Value, String> {
        if mutated.to_string().len() > crate::connection::body::MAX_BODY {
            return Err("the mutated object is too large".to_owned());
        }
        if self.special_body_kind.is_some() {
            if !mutated.is_object() {
                return Err("the result is not an object".to_owned());
            }
            return Ok(mutated);
        }
        let mut object = from_value(version, mutated).map_err(|error| error.to_string())?;
        caravel_registry::resource(version).apply_defaults(&mut *object);
        Ok(to_value(version, &*object))
    }

    /// Converts both objects to another API version of their resource.
    pub(super) async fn in_version(
        &self,
        objects: &Arc<NewAndOld>,
        version: &ResourceTypeRef,
    ) -> Result<Arc<NewAndOld>, ApiError> {
        if objects.version == *version {
            return Ok(objects.clone());
        }
        let new = self
            .convert(objects.new.clone(), &objects.version, version)
            .await?;
        let old = self
            .convert((*objects.old).clone(), &objects.version, version)
            .await?;
        Ok(NewAndOld::new(version.clone(), new, Arc::new(old)))
    }

    /// Converts one object to the version `to`. `from` is used only for a built-in kind, because a
    /// custom resource names its current version in its `apiVersion`.
    async fn convert(
        &self,
        mut object: Value,
        from: &ResourceType,
        to: &ResourceType,
    ) -> Result<Value, ApiError> {
        if object.is_null() || self.special_body_kind.is_some() {
            return Ok(object);
        }
        // A custom resource is converted by its webhook. Without a webhook, only its `apiVersion`
        // changes. A built-in object is converted through its stored form.
        if conversion::has_webhook(to) {
            let mut converted = Box::pin(conversion::convert(
                &self.caller.dynamic.converter,
                to,
                vec![object],
                &to.api_version(),
            ))
            .await?;
            return Ok(converted.pop().unwrap_or_default());
        }
        if to.custom.is_some() {
            object["apiVersion"] = to.api_version().into();
            return Ok(object);
        }
        let object = from_value(from, object).map_err(ApiError::internal)?;
        let stored = caravel_registry::resource(from).encode_stored(&*object);
        let object = caravel_registry::resource(to)
            .decode_stored(&stored)
            .map_err(ApiError::internal)?;
        Ok(to_value(to, &*object))
    }

    pub(super) fn warn(&self, text: &str) {
        if let Some(annotations) = self.caller.annotations {
            annotations.warn(text);
        }
    }

    pub(super) fn annotate(&self, key: String, value: &str) {
        if let Some(annotations) = self.caller.annotations {
            annotations.audit(key, value);
        }
    }
}
