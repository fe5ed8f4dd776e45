//! The parts of the Gateway API's objects that the controller reads. The API server has validated
//! the objects against their CRDs, and filled in the defaults.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A reference of any type: to a parent, a backend, a Secret or a ConfigMap. It is copied unchanged
/// into statuses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

impl Reference {
    /// Whether the reference is to this group and kind. An omitted group or kind stands for the
    /// field's default, and always matches.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_ref().is_none_or(|own| own == group)
            && self.kind.as_ref().is_none_or(|own| own == kind)
    }

    /// The target's namespace and name. `from` is the namespace of the referring object.
    pub fn target(&self, from: &str) -> ObjectName {
        ObjectName::new(self.namespace.as_deref().unwrap_or(from), &self.name)
    }
}

/// The spec of a GatewayClass.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Class {
    pub controller_name: String,
    pub parameters_ref: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Gateway {
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    pub addresses: Vec<TypedValue>,
    pub infrastructure: Infrastructure,
    pub tls: GatewayTls,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    pub backend: BackendSide,
    pub frontend: FrontendSide,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendSide {
    pub client_certificate_ref: Option<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendSide {
    pub default: FrontendTls,
    pub per_port: Vec<PortTls>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PortTls {
    pub port: u16,
    pub tls: FrontendTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct FrontendTls {
    pub validation: Option<Validation>,
}

/// The settings for validating client certificates, or a backend's certificate.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Validation {
    pub ca_certificate_refs: Vec<Reference>,
    pub mode: String,
    #[serde(rename = "wellKnownCACertificates")]
    pub well_known: String,
    pub hostname: String,
    pub subject_alt_names: Vec<AltName>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct AltName {
    pub hostname: Option<String>,
    pub uri: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    pub name: String,
    pub hostname: String,
    pub port: u16,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: String,
    pub certificate_refs: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: Namespaces,
    pub kinds: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Namespaces {
    pub from: String,
    pub selector: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Route {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    pub matches: Vec<Match>,
    pub filters: Vec<Value>,
    pub backend_refs: Vec<Backend>,
    pub timeouts: BTreeMap<String, String>,
    pub retry: Option<Value>,
    pub session_persistence: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    pub path: Option<TypedValue>,
    pub method: Option<Method>,
    pub headers: Vec<TypedValue>,
    pub query_params: Vec<TypedValue>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub enum Method {
    Http(String),
    Grpc {
        r#type: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

/// An address, or a match of a path, a header or a query parameter.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TypedValue {
    pub r#type: String,
    pub name: String,
    pub value: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Backend {
    #[serde(flatten)]
    pub reference: Reference,
    pub weight: Option<u32>,
    pub filters: Vec<Value>,
}

/// The spec of a ReferenceGrant.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Grant {
    pub from: Vec<Reference>,
    pub to: Vec<Reference>,
}

/// The spec of a BackendTLSPolicy.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    pub target_refs: Vec<Reference>,
    pub validation: Validation,
}
