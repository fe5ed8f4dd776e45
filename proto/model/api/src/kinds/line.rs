//! The `kinds!` macro, which declares the built-in API kinds, and the sets of verbs that they use.
//!
//! ```text
//! apps v1 "apps" in "apps" {
//!     kind Deployment "deployments" "deployment" Namespaced ["deploy"] ["all"] ALL
//!         stored("apps", "deployments") {
//!             own "status" GET_PATCH_UPDATE
//!             other "scale" GET_PATCH_UPDATE SCALE;
//!         }
//! }
//! ```
//!
//! A block starts with the module in `k8s_openapi::api`, the version and the API group. The macro
//! ignores the string after `in`.
//!
//! A `kind` gives its plural, singular, scope, short names, categories, verbs, storage and
//! subresources. `stored` names the group and the plural in the kind's store keys. An `own`
//! subresource has the object itself as its body. An `other` subresource has a body of the kind
//! that follows its verbs. A `review`, such as TokenReview, can only be created and is never
//! stored.

pub(super) const ALL: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];
/// The verbs of Namespaces, as in Kubernetes.
pub(super) const ALL_BUT_DELETECOLLECTION: &[&str] = &[
    "create", "delete", "get", "list", "patch", "update", "watch",
];
pub(super) const CREATE: &[&str] = &["create"];
pub(super) const UPDATE: &[&str] = &["update"];
pub(super) const GET: &[&str] = &["get"];
pub(super) const GET_PATCH_UPDATE: &[&str] = &["get", "patch", "update"];
pub(super) const CONNECT: &[&str] = &["create", "get"];
pub(super) const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

/// The group, version and kind of the body of a `scale` subresource.
pub(super) const SCALE: (&str, &str, &str) = ("autoscaling", "v1", "Scale");

/// Defines a file's `RESOURCE_TYPES`, and implements [`Kind`] for each stored type.
macro_rules! kinds {
    ($( $module:ident $version:ident $group:literal in $ignored:literal {
        $(
            kind $Kind:ident $plural:literal $singular:literal $scope:ident
            [$($short:literal)*] [$($category:literal)*] $verbs:ident
            stored($stored_group:literal, $stored_plural:literal) {
                $( own $own:literal $own_verbs:ident )*
                $( other $other:literal $other_verbs:ident $other_kind:expr ;)*
            }
        )*
        $( review $Review:ident $review_plural:literal $review_singular:literal $review_scope:ident )*
    } )*) => {
        pub(super) const RESOURCE_TYPES: &[ResourceType] = &[$(
            $( ResourceType {
                group: Text::new($group),
                version: Text::new(stringify!($version)),
                kind: Text::new(stringify!($Kind)),
                plural: Text::new($plural),
                singular: Text::new($singular),
                short_names: NameList::Fixed(&[$($short),*]),
                categories: NameList::Fixed(&[$($category),*]),
                scope: Scope::$scope,
                verbs: $verbs,
                subresources: &[
                    $( Subresource { name: $other, verbs: $other_verbs, kind: Some($other_kind) }, )*
                    $( Subresource { name: $own, verbs: $own_verbs, kind: None }, )*
                ],
                storage: Storage::new($stored_group, $stored_plural),
                definition: Text::new(concat!("io.k8s.api.", stringify!($module), ".", stringify!($version), ".", stringify!($Kind))),
                conversion: None,
                custom: None,
            }, )*
            $( ResourceType {
                group: Text::new($group),
                version: Text::new(stringify!($version)),
                kind: Text::new(stringify!($Review)),
                plural: Text::new($review_plural),
                singular: Text::new($review_singular),
                short_names: NameList::Fixed(&[]),
                categories: NameList::Fixed(&[]),
                scope: Scope::$review_scope,
                verbs: CREATE,
                subresources: &[],
                storage: Storage::new("", ""),
                definition: Text::new(concat!("io.k8s.api.", stringify!($module), ".", stringify!($version), ".", stringify!($Review))),
                conversion: None,
                custom: None,
            }, )*
        )*];

        $($( impl Kind for k8s_openapi::api::$module::$version::$Kind {
            fn resource_type() -> &'static ResourceType {
                static RESOURCE_TYPE: std::sync::OnceLock<&'static ResourceType> = std::sync::OnceLock::new();
                RESOURCE_TYPE.get_or_init(|| {
                    by_kind($group, stringify!($version), stringify!($Kind)).expect("this macro also added the kind to the table")
                })
            }
        } )*)*
    };
}
pub(super) use kinds;
