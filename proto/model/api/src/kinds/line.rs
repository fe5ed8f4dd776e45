//! How a line of the table is written: the verbs that kinds have in common, and the macro that makes rows of lines.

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
/// Upstream's namespaces cannot be deleted as a collection.
pub(super) const NO_COLLECTION: &[&str] = &[
    "create", "delete", "get", "list", "patch", "update", "watch",
];
pub(super) const CREATE: &[&str] = &["create"];
pub(super) const UPDATE: &[&str] = &["update"];
pub(super) const GET: &[&str] = &["get"];
pub(super) const GPU: &[&str] = &["get", "patch", "update"];
pub(super) const CONNECT: &[&str] = &["create", "get"];
pub(super) const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

pub(super) const SCALE: (&str, &str, &str) = ("autoscaling", "v1", "Scale");

/// Writes the rows of one neighbourhood, `RESOURCE_TYPES`, and the [`Kind`] of each stored type.
macro_rules! kinds {
    ($( $module:ident $version:ident $group:literal in $dir:literal {
        $( kind $Kind:ident $plural:literal $singular:literal $scope:ident [$($short:literal)*] [$($category:literal)*] $verbs:ident
           stored($sdir:literal, $splural:literal)
           { $( own $own:literal $own_verbs:ident )* $( other $other:literal $other_verbs:ident $other_kind:expr ;)* } )*
        $( review $Review:ident $rplural:literal $rsingular:literal $rscope:ident )*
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
                storage: Storage::new($sdir, $splural),
                definition: Text::new(concat!("io.k8s.api.", stringify!($module), ".", stringify!($version), ".", stringify!($Kind))),
                conversion: None,
                made: None,
            }, )*
            $( ResourceType {
                group: Text::new($group),
                version: Text::new(stringify!($version)),
                kind: Text::new(stringify!($Review)),
                plural: Text::new($rplural),
                singular: Text::new($rsingular),
                short_names: NameList::Fixed(&[]),
                categories: NameList::Fixed(&[]),
                scope: Scope::$rscope,
                verbs: CREATE,
                subresources: &[],
                storage: Storage::new("", ""),
                definition: Text::new(concat!("io.k8s.api.", stringify!($module), ".", stringify!($version), ".", stringify!($Review))),
                conversion: None,
                made: None,
            }, )*
        )*];

        $($( impl Kind for k8s_openapi::api::$module::$version::$Kind {
            fn resource_type() -> &'static ResourceType {
                static RESOURCE_TYPE: std::sync::OnceLock<&'static ResourceType> = std::sync::OnceLock::new();
                RESOURCE_TYPE.get_or_init(|| {
                    by_kind($group, stringify!($version), stringify!($Kind)).expect("the same line of the table wrote the row")
                })
            }
        } )*)*
    };
}
pub(super) use kinds;
