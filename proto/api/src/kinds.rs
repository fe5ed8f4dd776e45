//! The table of kinds. Discovery, routes, RBAC names, printer columns and tests are derived from it: adding a kind
//! is one line in `kinds/`, one strategy and at most one controller.
//!
//! Follows upstream's API resource lists (names, short names, categories, verbs, subresources) of Kubernetes 1.37.

use std::fmt::Debug;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::conversion::Conversion;
use crate::definition::Made;
use crate::key::{Key, KeyRange, ROOT};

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
pub use text::{Text, Words};

/// The neighbourhoods of the table, in discovery's order of groups.
const PARTS: &[&[ResourceType]] = &[
    core::ROWS,
    core::COMPONENT_STATUS,
    workload::ROWS,
    batch::ROWS,
    autoscaling::ROWS,
    access::ROWS,
    network::ROWS,
    storage::ROWS,
    policy::ROWS,
    extension::ROWS,
    older::ROWS,
];

/// Every kind that is served, in every version. The first of the versions that one group has is the preferred one.
pub static KINDS: &[&ResourceType] = &joined::<{ count(PARTS) }>(PARTS);

const fn count(parts: &[&[ResourceType]]) -> usize {
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        count += parts[part].len();
        part += 1;
    }
    count
}

const fn joined<const N: usize>(
    parts: &'static [&'static [ResourceType]],
) -> [&'static ResourceType; N] {
    let mut rows = [&parts[0][0]; N];
    let (mut part, mut row, mut next) = (0, 0, 0);
    while part < parts.len() {
        if row == parts[part].len() {
            part += 1;
            row = 0;
        } else {
            rows[next] = &parts[part][row];
            next += 1;
            row += 1;
        }
    }
    rows
}

/// Whether objects of a kind live in namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    Namespaced,
}

/// A part of an object with a URL of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    pub name: &'static str,
    pub verbs: &'static [&'static str],
    /// Group, version and kind of what is sent and received, where that is not the object itself.
    pub kind: Option<(&'static str, &'static str, &'static str)>,
}

impl Subresource {
    /// Group, version and kind of what is sent and received.
    pub fn kind_in<'a>(&'a self, row: &'a ResourceType) -> (&'a str, &'a str, &'a str) {
        self.kind.unwrap_or((&row.group, &row.version, &row.kind))
    }
}

/// Where objects of a kind lie: the directory of a group (`core` for the empty one) and a plural. Both are empty for kinds that are
/// only asked (reviews).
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

/// One kind in one version. Whoever keeps one keeps a [`ResourceTypeRef`].
#[derive(Debug)]
pub struct ResourceType {
    pub group: Text,
    pub version: Text,
    pub kind: Text,
    pub plural: Text,
    pub singular: Text,
    pub short_names: Words,
    pub categories: Words,
    pub scope: Scope,
    pub verbs: &'static [&'static str],
    pub subresources: &'static [Subresource],
    pub storage: Storage,
    /// Name in the OpenAPI document, `io.k8s.api.apps.v1.Deployment`.
    pub definition: Text,
    /// For a version without a Rust type: how its objects follow from those of the version that is stored.
    pub conversion: Option<&'static Conversion>,
    /// Where a CustomResourceDefinition made this row.
    pub made: Option<Box<Made>>,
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

    /// Are objects of this kind kept? Reviews are answered and forgotten.
    pub fn is_stored(&self) -> bool {
        !self.storage.group.is_empty()
    }

    /// Is this the version that objects are stored in? (events.k8s.io/v1 Events are stored as core/v1 ones.)
    pub fn is_storage_version(&self) -> bool {
        if self.conversion.is_some() {
            return false;
        }
        if let Some(made) = &self.made {
            return self.version == made.storage_version();
        }
        let directory = if self.group.is_empty() {
            "core"
        } else {
            &self.group
        };
        self.storage == (directory, &*self.plural)
    }

    /// The row of the version that objects of this kind are stored in: this row, for all but converted kinds.
    pub fn storage_row(&self) -> &ResourceType {
        if self.is_storage_version() || !self.is_stored() || self.made.is_some() {
            return self;
        }
        KINDS
            .iter()
            .copied()
            .find(|row| row.storage == self.storage && row.is_storage_version())
            .unwrap_or(self)
    }

    /// The row whose rules stand for this version: this row, for all but those that are converted at the edge.
    pub fn typed_row(&self) -> &ResourceType {
        if self.conversion.is_some() {
            self.storage_row()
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
                KeyRange::prefix(&format!("{ROOT}{group}/{plural}/{namespace}/"))
            }
            _ => KeyRange::prefix(&format!("{ROOT}{group}/{plural}/")),
        }
    }

    /// The key of one object; `namespace` is disregarded for cluster-scoped kinds.
    pub fn key(&self, namespace: &str, name: &str) -> Key {
        let Storage { group, plural } = &self.storage;
        if self.is_namespaced() {
            Key::from(format!("{ROOT}{group}/{plural}/{namespace}/{name}"))
        } else {
            Key::from(format!("{ROOT}{group}/{plural}/{name}"))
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

/// A Rust type whose objects are stored, and its row.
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
    fn row() -> &'static ResourceType;
}

/// The row that serves `/apis/<group>/<version>/<plural>` (`/api/v1/<plural>` for the empty group).
pub fn by_resource(group: &str, version: &str, plural: &str) -> Option<&'static ResourceType> {
    KINDS
        .iter()
        .copied()
        .find(|row| row.plural == plural && row.group == group && row.version == version)
}

/// The row of an object that says `apiVersion` and `kind`.
pub fn by_kind(group: &str, version: &str, kind: &str) -> Option<&'static ResourceType> {
    KINDS
        .iter()
        .copied()
        .find(|row| row.kind == kind && row.group == group && row.version == version)
}

/// As [`by_kind`], from an `apiVersion` such as `apps/v1` or `v1`.
pub fn by_api_version(api_version: &str, kind: &str) -> Option<&'static ResourceType> {
    let (group, version) = split_api_version(api_version);
    by_kind(group, version, kind)
}

/// The row whose objects lie under this key, in their storage version.
pub fn by_key(key: &Key) -> Option<&'static ResourceType> {
    let (group, plural) = key
        .kind_prefix()
        .strip_prefix(ROOT)?
        .strip_suffix('/')?
        .split_once('/')?;
    KINDS
        .iter()
        .copied()
        .find(|row| row.storage == (group, plural) && row.is_storage_version())
}

/// `apps/v1` -> (`apps`, `v1`); `v1` -> (``, `v1`).
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Every (group, version) served, each once, in the table's order.
pub fn group_versions() -> Vec<(&'static str, &'static str)> {
    let mut seen = Vec::new();
    for row in KINDS {
        let (group, version) = (row.group.as_str(), row.version.as_str());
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
    fn rows_are_found_by_every_name() {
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
        assert_eq!(Deployment::row().group_resource(), "deployments.apps");
        assert_eq!(Event::row().storage_row().api_version(), "v1");
        assert_eq!(by_key(&Event::row().key("a", "b")).unwrap().group, "");
        assert!(
            !by_kind("authorization.k8s.io", "v1", "SubjectAccessReview")
                .unwrap()
                .is_stored()
        );
    }

    #[test]
    fn keys_follow_the_scope() {
        assert_eq!(
            Deployment::row().key("a", "b").as_str(),
            "/registry/apps/deployments/a/b"
        );
        assert_eq!(
            Node::row().key("ignored", "n").as_str(),
            "/registry/core/nodes/n"
        );
        assert!(
            Deployment::row()
                .prefix(Some("a"))
                .contains(&Deployment::row().key("a", "b"))
        );
        assert!(
            !Deployment::row()
                .prefix(Some("a"))
                .contains(&Deployment::row().key("ab", "b"))
        );
        assert!(
            Node::row()
                .prefix(Some("a"))
                .contains(&Node::row().key("", "b"))
        );
    }

    #[test]
    fn the_table_is_consistent() {
        for row in KINDS {
            assert_eq!(
                KINDS.iter().filter(|other| *other == row).count(),
                1,
                "{row:?}"
            );
            assert!(row.verbs.is_sorted(), "{row:?}");
            assert_eq!(row.singular, row.kind.to_lowercase(), "{row:?}");
            if row.is_stored() {
                assert!(by_key(&row.key("ns", "n")).is_some(), "{row:?}");
                assert!(row.storage_row().is_storage_version(), "{row:?}");
            }
        }
    }
}
