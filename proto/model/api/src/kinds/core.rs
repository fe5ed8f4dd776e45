//! Most kinds of the core group, plus Events, Leases and EndpointSlices.
//!
//! Each block of `kinds!` is one API version, and has this syntax:
//!
//! ```text
//! k8s_openapi_module version "group" in "unused label" {
//!     kind Name "plural" "singular" Scope [short names] [categories] VERBS stored(group, plural) {
//!         own "subresource" VERBS
//!         other "subresource" VERBS (group, version, kind);
//!     }
//!     review Name "plural" "singular" Scope
//! }
//! ```
//!
//! The macro ignores the string after `in`.
//!
//! `stored` gives the group and plural in the datastore's keys. The body of an `own` subresource is
//! the object itself, and the body of an `other` subresource has the given kind. A `review` is a
//! kind that can only be created, and is never stored.

use super::line::*;
use super::*;

/// ComponentStatus objects are computed on request, and are never stored.
pub(super) const COMPONENT_STATUS: &[ResourceType] = &[ResourceType {
    group: Text::new(""),
    version: Text::new("v1"),
    kind: Text::new("ComponentStatus"),
    plural: Text::new("componentstatuses"),
    singular: Text::new("componentstatus"),
    short_names: NameList::Fixed(&["cs"]),
    categories: NameList::Fixed(&[]),
    scope: Scope::Cluster,
    verbs: &["get", "list"],
    subresources: &[],
    storage: Storage::new("", ""),
    definition: Text::new("io.k8s.api.core.v1.ComponentStatus"),
    conversion: None,
    custom: None,
}];

kinds! {
    core v1 "" in "core" {
        kind ConfigMap "configmaps" "configmap" Namespaced ["cm"] [] ALL stored("core", "configmaps") {}
        kind Endpoints "endpoints" "endpoints" Namespaced ["ep"] [] ALL stored("core", "endpoints") {}
        kind Event "events" "event" Namespaced ["ev"] [] ALL stored("core", "events") {}
        kind Namespace "namespaces" "namespace" Cluster ["ns"] [] ALL_BUT_DELETECOLLECTION stored("core", "namespaces") {
            own "finalize" UPDATE own "status" GET_PATCH_UPDATE
        }
        kind Node "nodes" "node" Cluster ["no"] [] ALL stored("core", "nodes") {
            own "status" GET_PATCH_UPDATE
            other "proxy" PROXY ("", "v1", "NodeProxyOptions");
        }
        kind Pod "pods" "pod" Namespaced ["po"] ["all"] ALL stored("core", "pods") {
            own "ephemeralcontainers" GET_PATCH_UPDATE own "log" GET own "resize" GET_PATCH_UPDATE own "status" GET_PATCH_UPDATE
            other "attach" CONNECT ("", "v1", "PodAttachOptions");
            other "binding" CREATE ("", "v1", "Binding");
            other "eviction" CREATE ("policy", "v1", "Eviction");
            other "exec" CONNECT ("", "v1", "PodExecOptions");
            other "portforward" CONNECT ("", "v1", "PodPortForwardOptions");
            other "proxy" PROXY ("", "v1", "PodProxyOptions");
        }
        kind PodTemplate "podtemplates" "podtemplate" Namespaced [] [] ALL stored("core", "podtemplates") {}
        kind ReplicationController "replicationcontrollers" "replicationcontroller" Namespaced ["rc"] ["all"] ALL stored("core", "replicationcontrollers") {
            own "status" GET_PATCH_UPDATE
            other "scale" GET_PATCH_UPDATE SCALE;
        }
        kind Secret "secrets" "secret" Namespaced [] [] ALL stored("core", "secrets") {}
        kind ServiceAccount "serviceaccounts" "serviceaccount" Namespaced ["sa"] [] ALL stored("core", "serviceaccounts") {
            other "token" CREATE ("authentication.k8s.io", "v1", "TokenRequest");
        }
        kind Service "services" "service" Namespaced ["svc"] ["all"] ALL stored("core", "services") {
            own "status" GET_PATCH_UPDATE
            other "proxy" PROXY ("", "v1", "ServiceProxyOptions");
        }
        review Binding "bindings" "binding" Namespaced
    }
    events v1 "events.k8s.io" in "events.k8s.io" {
        kind Event "events" "event" Namespaced ["ev"] [] ALL stored("core", "events") {}
    }
    coordination v1 "coordination.k8s.io" in "coordination.k8s.io" {
        kind Lease "leases" "lease" Namespaced [] [] ALL stored("coordination.k8s.io", "leases") {}
    }
    discovery v1 "discovery.k8s.io" in "discovery.k8s.io" {
        kind EndpointSlice "endpointslices" "endpointslice" Namespaced [] [] ALL stored("discovery.k8s.io", "endpointslices") {}
    }
}
