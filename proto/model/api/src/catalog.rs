//! The catalog: every resource type that is served at one revision, both built-in and custom.
//!
//! A catalog is immutable, so a reader sees a consistent set of types. The router, discovery,
//! OpenAPI, garbage collection and namespace deletion read it. A built-in type takes precedence
//! over a CRD with the same name.

pub mod approval;
pub mod conversion;
pub mod definition;
pub mod discovery;
pub mod versions;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::kinds::{KINDS, ResourceType, ResourceTypeRef, split_api_version};
use crate::metadata::key::{Key, ROOT, Revision};
use definition::{Definition, Source, priority};

/// The resource types of one store snapshot. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Catalog(Arc<Contents>);

#[derive(Debug)]
struct Contents {
    resource_types: Vec<ResourceTypeRef>,
    /// Indexes into `resource_types`, sorted by plural, group and version.
    by_name: Vec<u32>,
    /// The parsed CRDs, by name.
    crds: BTreeMap<String, ParsedCrd>,
}

/// A parsed CRD and the resource types that it serves, if any. `source` is the CRD's stored JSON
/// with its revisions.
#[derive(Clone, Debug)]
struct ParsedCrd {
    definition: Arc<Definition>,
    source: Source,
    resource_types: Vec<Arc<ResourceType>>,
}

/// A CRD as it is stored.
pub struct Stored<'a> {
    pub name: &'a str,
    pub json: &'a Bytes,
    pub revision: Revision,
}

impl Catalog {
    /// The built-in kinds alone.
    pub fn built_in() -> Catalog {
        static BUILT_IN: OnceLock<Catalog> = OnceLock::new();
        BUILT_IN
            .get_or_init(|| Catalog::of(BTreeMap::new()))
            .clone()
    }

    /// Builds the catalog for these CRDs. Unchanged CRDs are reused from `before`, together with
    /// their compiled schemas. A CRD that cannot be parsed is skipped.
    pub fn with<'a>(
        stored_crds: impl Iterator<Item = Stored<'a>>,
        before: Option<&Catalog>,
    ) -> Catalog {
        let crds = stored_crds.filter_map(|stored| {
            let known = before.and_then(|before| before.0.crds.get(stored.name));
            if let Some(known) = known.filter(|known| known.source.revision == stored.revision) {
                return Some((stored.name.to_owned(), known.clone()));
            }
            let definition = Definition::read(stored.json).ok()?;
            Some((
                stored.name.to_owned(),
                ParsedCrd::new(definition, &stored, known),
            ))
        });
        Catalog::of(crds.collect())
    }

    /// Lists the built-in types first, and then the custom types by group, version and plural. The
    /// version with the highest `priority` comes first, so `v1` precedes `v1beta1`.
    fn of(crds: BTreeMap<String, ParsedCrd>) -> Catalog {
        let mut resource_types: Vec<ResourceTypeRef> = KINDS
            .iter()
            .map(|resource_type| ResourceTypeRef::BuiltIn(resource_type))
            .collect();
        let mut custom: Vec<&Arc<ResourceType>> =
            crds.values().flat_map(|crd| &crd.resource_types).collect();
        custom.sort_by(|a, b| {
            let version = || priority(&b.version).cmp(&priority(&a.version));
            a.group
                .cmp(&b.group)
                .then_with(version)
                .then_with(|| a.plural.cmp(&b.plural))
        });
        resource_types.extend(
            custom
                .into_iter()
                .map(|resource_type| ResourceTypeRef::Custom(resource_type.clone())),
        );
        let mut by_name: Vec<u32> = (0..resource_types.len() as u32).collect();
        // The sort is stable, so a lookup finds a built-in type before a custom one of the same
        // name.
        by_name.sort_by(|a, b| {
            lookup_key(&resource_types[*a as usize]).cmp(&lookup_key(&resource_types[*b as usize]))
        });
        Catalog(Arc::new(Contents {
            resource_types,
            by_name,
            crds,
        }))
    }

    /// Every resource type. Within a group, the preferred version comes first.
    pub fn resource_types(&self) -> impl Iterator<Item = &ResourceTypeRef> {
        self.0.resource_types.iter()
    }

    /// Whether both are clones of the same catalog.
    pub fn is(&self, other: &Catalog) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The type served at `/apis/<group>/<version>/<plural>` (`/api/v1/<plural>` for the core
    /// group).
    pub fn by_resource(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<&ResourceTypeRef> {
        let wanted = (plural, group, version);
        let Contents {
            resource_types,
            by_name,
            ..
        } = &*self.0;
        // A binary search finds the first entry that is not less than `wanted`.
        let type_at = |index: &u32| &resource_types[*index as usize];
        let position = by_name.partition_point(|index| lookup_key(type_at(index)) < wanted);
        let resource_type = type_at(by_name.get(position)?);
        (lookup_key(resource_type) == wanted).then_some(resource_type)
    }

    /// The type of an object with this `apiVersion` and `kind`.
    pub fn by_api_version(&self, api_version: &str, kind: &str) -> Option<&ResourceTypeRef> {
        let (group, version) = split_api_version(api_version);
        self.resource_types().find(|resource_type| {
            resource_type.kind == kind
                && resource_type.group == group
                && resource_type.version == version
        })
    }

    /// The type of the object stored at `key`, in its storage version if that is served.
    pub fn by_key(&self, key: &Key) -> Option<&ResourceTypeRef> {
        let (group, plural) = key
            .kind_prefix()
            .strip_prefix(ROOT)?
            .strip_suffix('/')?
            .split_once('/')?;
        let stored_here =
            |resource_type: &&ResourceTypeRef| resource_type.storage == (group, plural);
        self.resource_types()
            .filter(stored_here)
            .find(|resource_type| resource_type.is_storage_version())
            .or_else(|| self.resource_types().find(stored_here))
    }

    /// Every CRD, whether or not it is served.
    pub fn definitions(&self) -> impl Iterator<Item = &Arc<Definition>> {
        self.0.crds.values().map(|crd| &crd.definition)
    }

    pub fn definition(&self, name: &str) -> Option<&Arc<Definition>> {
        Some(&self.0.crds.get(name)?.definition)
    }

    /// A resource type through which the objects of the CRD named `name` can be listed and
    /// deleted, even if the CRD serves no version.
    pub fn type_for_crd(&self, name: &str) -> Option<ResourceTypeRef> {
        let crd = self.0.crds.get(name)?;
        match crd.resource_types.first() {
            Some(resource_type) => Some(ResourceTypeRef::Custom(resource_type.clone())),
            None => {
                let resource_type = crd.definition.storage_version_type(&crd.source)?;
                Some(ResourceTypeRef::Custom(Arc::new(resource_type)))
            }
        }
    }

    /// One type for each stored resource, so that listing them all visits every object once.
    pub fn stored(&self) -> impl Iterator<Item = &ResourceTypeRef> {
        self.resource_types()
            .filter(|resource_type| match &resource_type.custom {
                None => resource_type.is_stored() && resource_type.is_storage_version(),
                // A CRD's storage version need not be served, so take its first served version.
                Some(custom) => {
                    let mut versions = custom.definition.spec.versions.iter();
                    let first_served_index = versions.position(|version| version.served);
                    first_served_index == Some(custom.version)
                }
            })
    }
}

fn lookup_key(resource_type: &ResourceType) -> (&str, &str, &str) {
    (
        &resource_type.plural,
        &resource_type.group,
        &resource_type.version,
    )
}

impl ParsedCrd {
    /// Builds the entry of a CRD that is new or was written again. `before` is its previous entry.
    ///
    /// `source.since` is the revision at which the CRD's current generation was first seen. For
    /// example, if the spec is written at revision 7 and only the status at revision 9, `since`
    /// stays 7.
    fn new(definition: Definition, stored: &Stored<'_>, before: Option<&ParsedCrd>) -> ParsedCrd {
        let same_generation = before.filter(|before| {
            let (old, new) = (&before.definition.metadata, &definition.metadata);
            old.uid == new.uid && old.generation == new.generation
        });
        let source = Source {
            json: stored.json.clone(),
            revision: stored.revision,
            since: same_generation.map_or(stored.revision, |before| before.source.since),
        };
        // If no parsed field changed, keep the resource types and their compiled schemas.
        if let Some(before) = same_generation
            && *before.definition == definition
        {
            return ParsedCrd {
                definition: before.definition.clone(),
                source,
                resource_types: before.resource_types.clone(),
            };
        }
        let definition = Arc::new(definition);
        let resource_types = definition.resource_types(&source);
        ParsedCrd {
            definition,
            source,
            resource_types,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn definition(plural: &str, group: &str, versions: &[&str], generation: i64) -> Bytes {
        let names = json!({"plural": plural, "singular": "x", "kind": "X", "listKind": "XList"});
        let versions: Vec<_> = versions
            .iter()
            .enumerate()
            .map(|(at, name)| json!({"name": name, "served": true, "storage": at == 0}))
            .collect();
        let object = json!({
            "metadata": {"name": format!("{plural}.{group}"), "uid": plural, "generation": generation},
            "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": versions},
            "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
        });
        object.to_string().into()
    }

    /// Builds a catalog from each CRD's name, JSON and revision.
    fn catalog(stored: &[(&str, Bytes, u64)], before: Option<&Catalog>) -> Catalog {
        let stored = stored.iter().map(|(name, json, revision)| Stored {
            name,
            json,
            revision: Revision(*revision),
        });
        Catalog::with(stored, before)
    }

    #[test]
    fn a_crd_with_the_name_of_a_built_in_kind_is_not_served() {
        let (plural, group) = ("networkpolicies", "networking.k8s.io");
        let stub = definition(plural, group, &["v1", "v9"], 1);
        let catalog = catalog(&[("networkpolicies.networking.k8s.io", stub, 7)], None);
        assert!(catalog.by_resource(group, "v9", plural).is_none());
        assert_eq!(
            catalog
                .stored()
                .filter(|resource_type| resource_type.plural == plural)
                .count(),
            1
        );
    }

    #[test]
    fn built_in_and_custom_kinds_are_served() {
        let stored = [
            (
                "xs.e.com",
                definition("xs", "e.com", &["v1beta1", "v1"], 1),
                7,
            ),
            ("pods.", definition("pods", "", &["v1"], 1), 8),
        ];
        let catalog = catalog(&stored, None);
        let found = catalog.by_resource("e.com", "v1", "xs").unwrap();
        // This is the name of the type's OpenAPI definition.
        assert_eq!(found.definition, "com.e.v1.X");
        assert!(!found.is_storage_version());
        assert!(matches!(
            catalog.by_resource("", "v1", "pods"),
            Some(ResourceTypeRef::BuiltIn(_))
        ));
        assert!(catalog.by_resource("e.com", "v2", "xs").is_none());
        let stored_as = catalog.by_key(&found.key("a", "b")).unwrap();
        assert_eq!(stored_as.version, "v1beta1");
        assert_eq!(
            catalog
                .stored()
                .filter(|resource_type| resource_type.group == "e.com")
                .map(|resource_type| resource_type.version.to_string())
                .collect::<Vec<_>>(),
            ["v1beta1"]
        );
    }

    #[test]
    fn unchanged_crds_are_reused() {
        let first = catalog(
            &[("xs.e.com", definition("xs", "e.com", &["v1"], 1), 7)],
            None,
        );
        let resource_type =
            |catalog: &Catalog| match catalog.by_resource("e.com", "v1", "xs").unwrap() {
                ResourceTypeRef::Custom(resource_type) => resource_type.clone(),
                ResourceTypeRef::BuiltIn(_) => unreachable!("the type is a custom resource"),
            };
        // The CRD is written again, with the same generation.
        let touched = catalog(
            &[("xs.e.com", definition("xs", "e.com", &["v1"], 1), 9)],
            Some(&first),
        );
        assert!(Arc::ptr_eq(
            &resource_type(&first),
            &resource_type(&touched)
        ));
        let changed = catalog(
            &[("xs.e.com", definition("xs", "e.com", &["v1"], 2), 10)],
            Some(&touched),
        );
        // `since` is the revision at which the CRD's current generation was first seen.
        let since =
            |resource_type: Arc<ResourceType>| resource_type.custom.as_ref().unwrap().source.since;
        assert_eq!(
            (
                since(resource_type(&touched)),
                since(resource_type(&changed))
            ),
            (Revision(7), Revision(10))
        );
    }
}
