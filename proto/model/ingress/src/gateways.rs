//! The ConfigMaps in which the control plane's leader publishes each Gateway and each route for the
//! nodes' Ingress proxies (ADR 59). This module defines the labels and data keys of those
//! ConfigMaps. `proto/model/gateway` defines the format of the configuration in them.

use std::collections::BTreeMap;

use caravel_api::storage::annotation;
use caravel_api::{Meta, ObjectName};
use k8s_openapi::api::networking::v1::IngressClass;

/// The namespace of the ConfigMaps.
pub const NAMESPACE: &str = "kube-system";
/// The label that marks the ConfigMaps. Its value comes from [`kind`].
pub const LABEL: &str = "gateway.caravel.io/config";
/// The data key whose value names the Gateway or route, as `NAMESPACE/KIND/NAME`.
pub const SOURCE: &str = "source";
/// The data key whose value lists a Gateway's Secrets, one on each line.
pub const SECRETS: &str = "secrets";
/// An annotation that is set on the built-in IngressClass while there is a Gateway to serve. Nodes
/// then run the proxy, and the proxy watches the ConfigMaps.
pub const IN_USE: &str = "ingress.caravel.io/serves-gateways";

pub fn kind(is_gateway: bool) -> &'static str {
    if is_gateway { "gateway" } else { "route" }
}

pub fn is_config(config_map: &Meta) -> bool {
    config_map.namespace == NAMESPACE && config_map.labels.contains_key(LABEL)
}

pub fn is_gateway_config(config_map: &Meta) -> bool {
    is_config(config_map) && config_map.labels[LABEL] == kind(true)
}

/// Reads [`SOURCE`] from a ConfigMap's data. The name in the result is `KIND/NAME`.
pub fn source(data: &BTreeMap<String, String>) -> Option<ObjectName> {
    let (namespace, name) = data.get(SOURCE)?.split_once('/')?;
    Some(ObjectName::new(namespace, name))
}

/// Whether `class` is the built-in IngressClass and says that there are Gateways to serve.
pub fn are_in_use(class: &IngressClass) -> bool {
    crate::is_built_in(class) && annotation(&class.metadata, IN_USE).is_some()
}

pub fn write_secrets<'a>(secrets: impl Iterator<Item = &'a ObjectName>) -> String {
    secrets.map(|name| format!("{name}\n")).collect()
}

pub fn read_secrets(text: &str) -> impl Iterator<Item = ObjectName> {
    let names = text.lines().filter_map(|line| line.split_once('/'));
    names.map(|(namespace, name)| ObjectName::new(namespace, name))
}
