//! Declares the resource types of CRDs, APIServices and PodPresets, whose Rust types are not under
//! `k8s_openapi::api`. A row's `definition` is the name of its OpenAPI schema.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use super::line::*;
use super::*;
use crate::pod_preset::PodPreset;

pub(super) const RESOURCE_TYPES: &[ResourceType] = &[
    ResourceType {
        group: Text::new("apiextensions.k8s.io"),
        version: Text::new("v1"),
        kind: Text::new("CustomResourceDefinition"),
        plural: Text::new("customresourcedefinitions"),
        singular: Text::new("customresourcedefinition"),
        short_names: NameList::Fixed(&["crd", "crds"]),
        categories: NameList::Fixed(&["api-extensions"]),
        scope: Scope::Cluster,
        verbs: ALL,
        subresources: &[Subresource {
            name: "status",
            verbs: GET_PATCH_UPDATE,
            kind: None,
        }],
        storage: Storage::new("apiextensions.k8s.io", "customresourcedefinitions"),
        definition: Text::new(
            "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition",
        ),
        conversion: None,
        custom: None,
    },
    ResourceType {
        group: Text::new("apiregistration.k8s.io"),
        version: Text::new("v1"),
        kind: Text::new("APIService"),
        plural: Text::new("apiservices"),
        singular: Text::new("apiservice"),
        short_names: NameList::Fixed(&[]),
        categories: NameList::Fixed(&["api-extensions"]),
        scope: Scope::Cluster,
        verbs: ALL,
        subresources: &[Subresource {
            name: "status",
            verbs: GET_PATCH_UPDATE,
            kind: None,
        }],
        storage: Storage::new("apiregistration.k8s.io", "apiservices"),
        definition: Text::new("io.k8s.kube-aggregator.pkg.apis.apiregistration.v1.APIService"),
        conversion: None,
        custom: None,
    },
    ResourceType {
        group: Text::new("settings.k8s.io"),
        version: Text::new("v1alpha1"),
        kind: Text::new("PodPreset"),
        plural: Text::new("podpresets"),
        singular: Text::new("podpreset"),
        short_names: NameList::Fixed(&[]),
        categories: NameList::Fixed(&[]),
        scope: Scope::Namespaced,
        verbs: ALL,
        subresources: &[],
        storage: Storage::new("settings.k8s.io", "podpresets"),
        definition: Text::new("io.k8s.api.settings.v1alpha1.PodPreset"),
        conversion: None,
        custom: None,
    },
];

macro_rules! impl_kind {
    ($($Type:ident)*) => {$(
        impl Kind for $Type {
            fn resource_type() -> &'static ResourceType {
                use k8s_openapi::Resource;
                static RESOURCE_TYPE: std::sync::OnceLock<&'static ResourceType> = std::sync::OnceLock::new();
                RESOURCE_TYPE.get_or_init(|| by_kind(Self::GROUP, Self::VERSION, Self::KIND).expect("the table above has it"))
            }
        }
    )*};
}

impl_kind!(CustomResourceDefinition APIService PodPreset);
