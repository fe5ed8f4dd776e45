//! The `resources` section of a custom metrics rule, which maps a series' labels to kinds of
//! object. For example, the label `pod` may hold the name of a Pod. Upstream: prometheus-adapter's
//! pkg/naming/resource_converter.go.

use std::collections::BTreeMap;

use caravel_api::{Catalog, ResourceType, ResourceTypeRef};

use super::template::Template;

#[derive(Clone, Debug)]
pub(super) struct Resources {
    /// The template that derives a label's name from a kind, such as
    /// `kube_<<.Group>>_<<.Resource>>`.
    template: Option<Template>,
    /// Maps a label's name to a resource, such as `deployments.apps`. These entries take precedence
    /// over the template.
    overrides: BTreeMap<String, String>,
    pub namespace_label: String,
    /// Whether an external metric reads only the requesting namespace's series.
    pub namespaced: bool,
}

/// Resolves a name such as `pods`, `pod` or `deployments.apps`. `kinds` lists the API's resource
/// types. If several API groups have the name, the first in `kinds` wins. Kinds that are not
/// stored, such as reviews, never match.
pub fn resource<'a>(kinds: &'a Catalog, text: &str) -> Option<&'a ResourceTypeRef> {
    let (name, group) = match text.split_once('.') {
        Some((name, group)) => (name, Some(group)),
        None => (text, None),
    };
    kinds.resource_types().find(|resource_type| {
        resource_type.is_stored()
            && (resource_type.plural == name || resource_type.singular == name)
            && group.is_none_or(|group| resource_type.group == group)
    })
}

impl Resources {
    pub fn new(
        template: Option<Template>,
        overrides: BTreeMap<String, String>,
        namespaced: bool,
    ) -> Self {
        let mut resources = Self {
            template,
            overrides,
            namespace_label: "namespace".into(),
            namespaced,
        };
        let kinds = Catalog::built_in();
        if let Some(label) = resource(&kinds, "namespaces")
            .and_then(|resource_type| resources.label_of(&kinds, resource_type))
        {
            resources.namespace_label = label;
        }
        resources
    }

    /// Maps each label to the kind that it names.
    pub fn labels<'a>(&self, kinds: &'a Catalog) -> BTreeMap<String, &'a ResourceTypeRef> {
        let overrides: Vec<_> = self
            .overrides
            .iter()
            .filter_map(|(label, name)| Some((label.clone(), resource(kinds, name)?)))
            .collect();
        let mut labels = BTreeMap::new();
        for resource_type in kinds
            .resource_types()
            .filter(|resource_type| resource_type.is_stored())
        {
            let overridden = overrides
                .iter()
                .any(|(_, other)| is_same_resource(resource_type, other));
            if !overridden && let Some(template) = &self.template {
                let group = resource_type.group.replace(['.', '-'], "_");
                labels
                    .entry(template.label(&group, &resource_type.singular))
                    .or_insert(resource_type);
            }
        }
        // A label that has an override never gets a kind from the template, even if the override
        // names a kind that does not exist yet.
        labels.retain(|label, _| !self.overrides.contains_key(label));
        labels.extend(overrides);
        labels
    }

    pub fn label_of(&self, kinds: &Catalog, resource_type: &ResourceType) -> Option<String> {
        let mut labels = self.labels(kinds).into_iter();
        labels.find_map(|(label, known)| is_same_resource(known, resource_type).then_some(label))
    }
}

/// Whether both are the same resource, in any version.
fn is_same_resource(one: &ResourceType, other: &ResourceType) -> bool {
    (&one.group, &one.plural) == (&other.group, &other.plural)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_resources() {
        for (text, expected) in [
            ("pod", Some("pods")),
            ("services", Some("services")),
            ("deployments", Some("deployments.apps")),
            ("deployment.apps", Some("deployments.apps")),
            ("pods.apps", None),
            ("brands.cheese.io", None),
        ] {
            let found = resource(&Catalog::built_in(), text)
                .map(|resource_type| resource_type.group_resource());
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn labels_map_to_kinds_by_override_or_by_template() {
        let kinds = Catalog::built_in();
        let prefixed = Template::of_label("kube_<<.Group>>_<<.Resource>>").unwrap();
        let node = resource(&kinds, "nodes").unwrap();
        let resources = Resources::new(
            Some(prefixed),
            [("instance".into(), "nodes".into())].into(),
            true,
        );
        let resource_of = |label: &str| {
            resources
                .labels(&kinds)
                .get(label)
                .map(|resource_type| resource_type.group_resource())
        };
        assert_eq!(
            resource_of("kube_apps_deployment").as_deref(),
            Some("deployments.apps")
        );
        assert_eq!(resource_of("instance").as_deref(), Some("nodes"));
        assert_eq!(resource_of("kube__node"), None);
        assert_eq!(
            resources.label_of(&kinds, node).as_deref(),
            Some("instance")
        );
        assert_eq!(resources.namespace_label, "kube__namespace");
    }
}
