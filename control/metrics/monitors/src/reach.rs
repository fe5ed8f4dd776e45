//! Finds the objects and namespaces that a ServiceMonitor or PodMonitor reaches, so that admission
//! can compare them with its writer's permissions. It shares its parsers with the selection of
//! targets, and therefore misses nothing that a scrape uses.

use std::collections::BTreeSet;

use caravel_api::ResourceType;
use serde_json::Value;

use crate::credentials::CredentialSettings;
use crate::fields::Fields;
use crate::monitor::{read_endpoints, read_namespaces};
use crate::reference::Reference;
use crate::selection::{GROUP, RESOURCES};

pub fn is_monitor(resource_type: &ResourceType) -> bool {
    resource_type.group == GROUP && RESOURCES.contains(&resource_type.plural.as_str())
}

pub struct Reach {
    /// The Secrets and ConfigMaps of the monitor's namespace, each as its resource and its name.
    pub objects: BTreeSet<(&'static str, String)>,
    /// The namespaces whose pods the monitor selects. `None` means all namespaces.
    pub namespaces: Option<BTreeSet<String>>,
}

impl Reach {
    /// An invalid part of `spec` reaches nothing, because it is not scraped.
    pub fn of(kind: &str, namespace: &str, spec: &Value) -> Self {
        let mut spec = Fields::new("spec".into(), spec.as_object().cloned().unwrap_or_default());
        let namespaces = read_namespaces(&mut spec, namespace, &mut Vec::new());
        let mut objects = BTreeSet::new();
        for mut endpoint in read_endpoints(&mut spec, kind).unwrap_or_default() {
            if let Ok(credentials) = CredentialSettings::read(&mut endpoint, &mut Vec::new()) {
                let references = credentials.references().into_iter();
                objects.extend(references.map(Reference::object));
            }
        }
        Self {
            objects,
            namespaces: namespaces.unwrap_or(Some(BTreeSet::new())),
        }
    }
}
