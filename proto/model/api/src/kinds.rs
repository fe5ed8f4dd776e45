//! The table of built-in kinds. Each row is a [`ResourceType`]: one kind in one API version.
//! Discovery, routes, RBAC names, printer columns and tests are derived from it. To add a kind, see
//! `CONTRIBUTING.md`.
//!
//! Follows upstream's API resource lists (names, short names, categories, verbs, subresources) of Kubernetes 1.37.

use std::fmt::Debug;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::catalog::conversion::Conversion;
use crate::catalog::definition::CustomResourceInfo;
use crate::metadata::key::{Key, KeyRange, ROOT};

mod access;
mod autoscaling;
mod batch;
mod core;
mod extension;
mod handle;
mod line;
mod network;
mod older;
mod policy;
mod storage;
mod text;
mod workload;

pub use handle::ResourceTypeRef;
pub use text::{NameList, Text};

/// The rows of each file in `kinds/`, in the order in which discovery lists groups.
const PARTS: &[&[ResourceType]] = &[
    core::RESOURCE_TYPES,
    core::COMPONENT_STATUS,
    workload::RESOURCE_TYPES,
    batch::RESOURCE_TYPES,
    autoscaling::RESOURCE_TYPES,
    access::RESOURCE_TYPES,
    network::RESOURCE_TYPES,
    storage::RESOURCE_TYPES,
    policy::RESOURCE_TYPES,
    extension::RESOURCE_TYPES,
    older::RESOURCE_TYPES,
];

/// Every built-in kind in every served version. A group's preferred version comes first.
pub static KINDS: &[&ResourceType] = &concatenate::<{ count(PARTS) }>(PARTS);

/// The total number of rows. The loops here use `while`, because they run at compile time.
const fn count(parts: &[&[ResourceType]]) -> usize {
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        count += parts[part].len();
        part += 1;
    }
    count
}

/// Flattens `parts` into one array of `N` rows.
const fn concatenate<const N: usize>(
    parts: &'static [&'static [ResourceType]],
) -> [&'static ResourceType; N] {
    // The first row is only a placeholder. The loop overwrites every element.
    let mut resource_types = [&parts[0][0]; N];
    let (mut part, mut index, mut next) = (0, 0, 0);
    while part < parts.len() {
        if index == parts[part].len() {
            part += 1;
            index = 0;
        } else {
            resource_types[next] = &parts[part][index];
            next += 1;
            index += 1;
        }
    }
    resource_types
}

/// Whether objects of a kind live in namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    Namespaced,
}

/// A subresource, such as `pods/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    pub name: &'static str,
    pub verbs: &'static [&'static str],
    /// The group, version and kind of the request and response bodies, if they are not the parent
    /// object. For example, `deployments/scale` has a Scale.
    pub kind: Option<(&'static str, &'static str, &'static str)>,
}

impl Subresource {
    /// The group, version and kind of the request and response bodies, given the parent
    /// `resource_type`.
    pub fn kind_in<'a>(&'a self, resource_type: &'a ResourceType) -> (&'a str, &'a str, &'a str) {
        self.kind.unwrap_or((
            &resource_type.group,
            &resource_type.version,
            &resource_type.kind,
        ))
    }
}

/// The group (`core` for the empty one) and plural in a kind's store keys. Both are empty for kinds
/// that are never stored, such as TokenReview.
#[derive(Debug, PartialEq, Eq)]
pub struct Storage {
    pub group: Text,
    pub plural: Text,
}

impl Storage {
    pub const fn new(group: &'static str, plural: &'static str) -> Storage {
        Storage {
            group: Text::new(group),
            plural: Text::new(plural),
        }
    }
}

impl PartialEq<(&str, &str)> for Storage {
    fn eq(&self, (group, plural): &(&str, &str)) -> bool {
        self.group == *group && self.plural == *plural
    }
}

/// One kind in one API version. To own a resource type instead of borrowing it, use a
/// [`ResourceTypeRef`].
///
/// A kind may be served in several versions, but is stored in only one, its *storage version*. A
/// built-in version with a `conversion` has no Rust type of its own, and uses that of the storage
/// version:
///
/// ```text
/// this type                 conversion   storage_type()   typed_version()
/// apps/v1 Deployment        None         itself           itself
/// apps/v1beta2 Deployment   Some         apps/v1          apps/v1
/// events.k8s.io/v1 Event    None         core/v1          itself
/// ```
#[derive(Debug)]
pub struct ResourceType {
    pub group: Text,
    pub version: Text,
    pub kind: Text,
    pub plural: Text,
    pub singular: Text,
    pub short_names: NameList,
    pub categories: NameList,
    pub scope: Scope,
    pub verbs: &'static [&'static str],
    pub subresources: &'static [Subresource],
    pub storage: Storage,
    /// The name of the schema in the OpenAPI document, such as `io.k8s.api.apps.v1.Deployment`.
    pub definition: Text,
    /// For a version without a Rust type, the conversion to and from the storage version.
    pub conversion: Option<&'static Conversion>,
    /// Set if this is a custom resource.
    pub custom: Option<Box<CustomResourceInfo>>,
}

impl PartialEq for ResourceType {
    fn eq(&self, other: &ResourceType) -> bool {
        std::ptr::eq(self, other)
            || (&self.group, &self.version, &self.plural)
                == (&other.group, &other.version, &other.plural)
    }
}
impl Eq for ResourceType {}

impl ResourceType {
    /// `apps/v1`, or `v1` for the core group.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// `deployments.apps`, or `pods` for the core group: how upstream names a resource in messages.
    pub fn group_resource(&self) -> String {
        join_group(&self.plural, &self.group)
    }

    pub fn is_namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// Whether objects of this kind are persisted. Reviews, for example, are not.
    pub fn is_stored(&self) -> bool {
        !self.storage.group.is_empty()
    }

    /// Whether objects are stored in this group and version. For example, this is false for the
    /// Events of `events.k8s.io/v1`, which are stored as `core/v1`.
    pub fn is_storage_version(&self) -> bool {
        if self.conversion.is_some() {
            return false;
        }
        if let Some(custom) = &self.custom {
            return self.version == custom.storage_version();
        }
        // Any other type is the storage version if its store keys have its own group and plural.
        let key_group = if self.group.is_empty() {
            "core"
        } else {
            &self.group
        };
        self.storage == (key_group, &*self.plural)
    }

    /// The type of a built-in kind's storage version. Custom resources and kinds that are not
    /// stored return `self`.
    pub fn storage_type(&self) -> &ResourceType {
        if self.is_storage_version() || !self.is_stored() || self.custom.is_some() {
            return self;
        }
        KINDS
            .iter()
            .copied()
            .find(|resource_type| {
                resource_type.storage == self.storage && resource_type.is_storage_version()
            })
            .unwrap_or(self)
    }

    /// The version whose Rust type and validation apply: the storage version if `self` has a
    /// `conversion`, otherwise `self`.
    pub fn typed_version(&self) -> &ResourceType {
        if self.conversion.is_some() {
            self.storage_type()
        } else {
            self
        }
    }

    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    /// All keys of this kind, or those in one namespace.
    pub fn prefix(&self, namespace: Option<&str>) -> KeyRange {
        let Storage { group, plural } = &self.storage;
        match namespace {
            Some(namespace) if self.is_namespaced() => {
                KeyRange::prefix(&[ROOT, group, "/", plural, "/", namespace, "/"].concat())
            }
            _ => KeyRange::prefix(&[ROOT, group, "/", plural, "/"].concat()),
        }
    }

    /// The key of one object; `namespace` is disregarded for cluster-scoped kinds.
    pub fn key(&self, namespace: &str, name: &str) -> Key {
        let Storage { group, plural } = &self.storage;
        if self.is_namespaced() {
            Key::from([ROOT, group, "/", plural, "/", namespace, "/", name].concat())
        } else {
            Key::from([ROOT, group, "/", plural, "/", name].concat())
        }
    }
}

fn join_group(name: &str, group: &str) -> String {
    if group.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{group}")
    }
}

/// A Rust type whose objects are stored. The trait links the type to its [`ResourceType`].
pub trait Kind:
    k8s_openapi::Resource
    + Metadata<Ty = ObjectMeta>
    + caravel_codec::Codec
    + Clone
    + PartialEq
    + Debug
    + Send
    + Sync
    + 'static
{
    fn resource_type() -> &'static ResourceType;
}

/// The built-in type served at `/apis/<group>/<version>/<plural>` (`/api/v1/<plural>` for the core
/// group).
pub fn by_resource(group: &str, version: &str, plural: &str) -> Option<&'static ResourceType> {
    KINDS.iter().copied().find(|resource_type| {
        resource_type.plural == plural
            && resource_type.group == group
            && resource_type.version == version
    })
}

/// The built-in type with this group, version and kind.
pub fn by_kind(group: &str, version: &str, kind: &str) -> Option<&'static ResourceType> {
    KINDS.iter().copied().find(|resource_type| {
        resource_type.kind == kind
            && resource_type.group == group
            && resource_type.version == version
    })
}

/// As [`by_kind`], from an `apiVersion` such as `apps/v1` or `v1`.
pub fn by_api_version(api_version: &str, kind: &str) -> Option<&'static ResourceType> {
    let (group, version) = split_api_version(api_version);
    by_kind(group, version, kind)
}

/// The built-in type of the object stored at `key`, in its storage version.
pub fn by_key(key: &Key) -> Option<&'static ResourceType> {
    let (group, plural) = key
        .kind_prefix()
        .strip_prefix(ROOT)?
        .strip_suffix('/')?
        .split_once('/')?;
    KINDS.iter().copied().find(|resource_type| {
        resource_type.storage == (group, plural) && resource_type.is_storage_version()
    })
}

/// Splits an `apiVersion` into its group and version. The group is empty for `v1`.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Every (group, version) served, each once, in the table's order.
pub fn group_versions() -> Vec<(&'static str, &'static str)> {
    let mut seen = Vec::new();
    for resource_type in KINDS {
        let (group, version) = (resource_type.group.as_str(), resource_type.version.as_str());
        if !seen.contains(&(group, version)) {
            seen.push((group, version));
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::{apps::v1::Deployment, core::v1::Node, events::v1::Event};

    #[test]
    fn resource_types_are_found_by_every_name() {
        assert_eq!(
            by_resource("apps", "v1", "deployments").unwrap().kind,
            "Deployment"
        );
        assert_eq!(
            by_api_version("rbac.authorization.k8s.io/v1", "Role")
                .unwrap()
                .plural,
            "roles"
        );
        assert_eq!(
            by_kind("", "v1", "Pod").unwrap().definition,
            "io.k8s.api.core.v1.Pod"
        );
        assert!(by_resource("apps", "v1", "pods").is_none());
        assert_eq!(
            Deployment::resource_type().group_resource(),
            "deployments.apps"
        );
        assert_eq!(Event::resource_type().storage_type().api_version(), "v1");
        assert_eq!(
            by_key(&Event::resource_type().key("a", "b")).unwrap().group,
            ""
        );
        assert!(
            !by_kind("authorization.k8s.io", "v1", "SubjectAccessReview")
                .unwrap()
                .is_stored()
        );
    }

    #[test]
    fn keys_follow_the_scope() {
        assert_eq!(
            Deployment::resource_type().key("a", "b").as_str(),
            "/registry/apps/deployments/a/b"
        );
        assert_eq!(
            Node::resource_type().key("ignored", "n").as_str(),
            "/registry/core/nodes/n"
        );
        assert!(
            Deployment::resource_type()
                .prefix(Some("a"))
                .contains(&Deployment::resource_type().key("a", "b"))
        );
        assert!(
            !Deployment::resource_type()
                .prefix(Some("a"))
                .contains(&Deployment::resource_type().key("ab", "b"))
        );
        assert!(
            Node::resource_type()
                .prefix(Some("a"))
                .contains(&Node::resource_type().key("", "b"))
        );
    }

    #[test]
    fn the_table_is_consistent() {
        for resource_type in KINDS {
            assert_eq!(
                KINDS.iter().filter(|other| *other == resource_type).count(),
                1,
                "{resource_type:?}"
            );
            assert!(resource_type.verbs.is_sorted(), "{resource_type:?}");
            assert_eq!(
                resource_type.singular,
                resource_type.kind.to_lowercase(),
                "{resource_type:?}"
            );
            if resource_type.is_stored() {
                assert!(
                    by_key(&resource_type.key("ns", "n")).is_some(),
                    "{resource_type:?}"
                );
                assert!(
                    resource_type.storage_type().is_storage_version(),
                    "{resource_type:?}"
                );
            }
        }
    }
}
