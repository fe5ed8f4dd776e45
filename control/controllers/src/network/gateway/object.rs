//! The Gateway API's kinds, and access to their stored objects. They are custom resources, so any
//! kind's CRD may be missing.

use std::sync::Arc;

use caravel_api::{Meta, ObjectName, ResourceTypeRef};
use caravel_store::Entry;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::engine::writes::action::Action;

pub const GROUP: &str = "gateway.networking.k8s.io";
/// The `controllerName` of the built-in GatewayClasses.
pub const CONTROLLER_NAME: &str = "caravel.io/gateway";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    GatewayClass,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    ReferenceGrant,
    BackendTlsPolicy,
}

/// Each kind with its name and its plural, in the order of the variants of [`Kind`].
const KINDS: [(Kind, &str, &str); 7] = [
    (Kind::GatewayClass, "GatewayClass", "gatewayclasses"),
    (Kind::Gateway, "Gateway", "gateways"),
    (Kind::HttpRoute, "HTTPRoute", "httproutes"),
    (Kind::GrpcRoute, "GRPCRoute", "grpcroutes"),
    (Kind::TlsRoute, "TLSRoute", "tlsroutes"),
    (Kind::ReferenceGrant, "ReferenceGrant", "referencegrants"),
    (
        Kind::BackendTlsPolicy,
        "BackendTLSPolicy",
        "backendtlspolicies",
    ),
];

impl Kind {
    pub fn all() -> impl Iterator<Item = Self> {
        KINDS.into_iter().map(|(kind, ..)| kind)
    }

    pub fn name(self) -> &'static str {
        let (_, name, _) = KINDS[self as usize];
        name
    }

    fn plural(self) -> &'static str {
        let (_, _, plural) = KINDS[self as usize];
        plural
    }

    pub fn of_plural(plural: &str) -> Option<Self> {
        Self::all().find(|kind| kind.plural() == plural)
    }

    /// The kind's resource type, or `None` if its CRD is not installed.
    pub fn resource_type(self, cluster: &Cluster) -> Option<ResourceTypeRef> {
        let definition = format!("{}.{GROUP}", self.plural());
        cluster.catalog().type_for_crd(&definition)
    }

    /// The key of an object in the controller's work queue: its namespace, and `KIND/NAME` as the
    /// name.
    pub fn key(self, name: &ObjectName) -> ObjectName {
        ObjectName::new(&name.namespace, format!("{}/{}", self.name(), name.name))
    }

    pub fn of_key(key: &ObjectName) -> Option<(Self, ObjectName)> {
        let (kind, name) = key.name.split_once('/')?;
        let kind = Self::all().find(|known| known.name() == kind)?;
        Some((kind, ObjectName::new(&key.namespace, name)))
    }
}

/// A stored custom resource, with its spec parsed as `S`, which has only the fields that the
/// controller needs.
pub struct Object<S> {
    pub meta: Arc<Meta>,
    pub spec: S,
    /// The whole stored object, as JSON.
    pub whole: Value,
}

impl<S: DeserializeOwned> Object<S> {
    /// Returns `None` if the object does not exist, or if its spec does not follow upstream's schema.
    pub fn get(cluster: &Cluster, kind: Kind, name: &ObjectName) -> Option<Self> {
        let key = kind
            .resource_type(cluster)?
            .key(&name.namespace, &name.name);
        Self::parse(&*cluster.entry(&key)?)
    }

    pub fn parse(entry: &Entry) -> Option<Self> {
        let whole: Value = serde_json::from_slice(&entry.json).ok()?;
        Some(Self {
            meta: entry.meta.clone(),
            spec: S::deserialize(&whole["spec"]).ok()?,
            whole,
        })
    }

    pub fn name(&self) -> ObjectName {
        ObjectName::new(&self.meta.namespace, &self.meta.name)
    }

    pub fn status(&self) -> &Value {
        &self.whole["status"]
    }

    /// Returns the write that sets `fields` in the status, or `None` if the status has these values
    /// already.
    pub fn update_status(&self, cluster: &Cluster, kind: Kind, fields: Value) -> Option<Action> {
        let fields = fields.as_object()?;
        // An absent field and an empty list count as equal.
        let is_empty = |value: &Value| value.as_array().map_or(value.is_null(), Vec::is_empty);
        let is_current = |(name, new): (&String, &Value)| {
            let old = &self.status()[name];
            old == new || (is_empty(old) && is_empty(new))
        };
        if fields.iter().all(is_current) {
            return None;
        }
        let resource_type = kind.resource_type(cluster)?;
        let mut status = self.status().as_object().cloned().unwrap_or_default();
        status.extend(fields.clone());
        let mut object = self.whole.clone();
        object["apiVersion"] = resource_type.api_version().into();
        object["status"] = status.into();
        Some(Action::UpdateStatus {
            resource_type,
            name: self.name(),
            object: object.into(),
        })
    }
}
