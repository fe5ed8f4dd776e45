//! Parses a request's attributes once from its method, path and query. Authorization, audit, routing and the verbs all read this
//! one value, so the action that is authorized is the one that is performed. Upstream:
//! apiserver/pkg/endpoints/request/requestinfo.go.
//!
//! A path that is not served is still checked by authorization before the response is 404, so an
//! unauthorized client cannot learn which paths exist.

use crate::request::query::Query;
use caravel_api::kinds::Subresource;
use caravel_api::percent;
use caravel_api::selector::{BadSelector, FieldRequirement, parse_fields};
use caravel_api::{Catalog, ResourceTypeRef};
use caravel_auth::{Attributes, UserInfo};
use http::Method;
use std::borrow::Cow;

/// A request's attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// The path, unescaped, without slashes at its end.
    pub path: String,
    /// Whether this is a resource request, whose path is below `/api/VERSION` or
    /// `/apis/GROUP/VERSION`.
    pub is_resource: bool,
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, or for other paths the method in lower case.
    pub verb: String,
    /// API group, empty for core.
    pub group: String,
    /// API version.
    pub version: String,
    /// Plural name of the resource.
    pub resource: String,
    /// Subresource, empty for the object itself.
    pub subresource: String,
    /// Namespace, empty for cluster scope or all namespaces. For a Namespace object it is that object's name.
    pub namespace: String,
    /// Object name. For a collection it is empty, unless a list or watch selects one `metadata.name`.
    pub name: String,
    /// The path after the subresource (for proxies), still escaped, without a leading slash.
    pub rest: String,
    /// The terms of a collection's field selector.
    pub fields: Vec<FieldRequirement>,
    /// The parse error of the field selector. If it is set, `fields` is empty.
    pub field_selector_error: Option<BadSelector>,
    /// The kind of handler that serves the path.
    pub route: Route,
    form: PathForm,
}

/// The structure of a resource path, which routing needs in addition to the names in the path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PathForm {
    /// The path is below `namespaces/NAME/`, and is not a subresource of that Namespace.
    in_namespace: bool,
    /// The path names one object, not a collection.
    named: bool,
    /// The path has the deprecated `/watch/` prefix.
    has_watch_prefix: bool,
    has_subresource: bool,
    /// The method is GET or HEAD.
    is_read: bool,
    /// Some segment, such as `..` or one with an escaped slash, could be read differently by a proxy or a backend.
    is_ambiguous: bool,
}

/// The kind of handler that serves a path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// A non-resource URL, such as `/version`. Whether it exists is checked later.
    #[default]
    NonResource,
    /// A collection, an object or a subresource of a kind in the catalog.
    Kind(ResourceTypeRef, Option<&'static Subresource>),
    /// A resource that is not in the catalog. It may belong to an aggregated API, to a built-in
    /// metrics API, or to a CRD that was just created.
    NotInCatalog,
    /// The path is served, but not for this method (405).
    MethodNotAllowed,
    /// The path is not served (404).
    NotFound,
}

/// The number of segments in `apis/GROUP/VERSION/watch/namespaces/NAMESPACE/RESOURCE/NAME/SUBRESOURCE/REST`, the longest form.
const SEGMENTS: usize = 10;

impl RequestInfo {
    /// Parses the attributes of a request, and routes it among the kinds of `catalog`. The path's
    /// segments are consumed from left to right, for example:
    ///
    /// ```text
    /// /api/v1    /namespaces/a   /pods      /web   /proxy        /logs/today
    ///  version    namespace       resource   name   subresource   rest
    /// ```
    #[must_use]
    pub fn parse(method: &Method, path: &str, query: &Query, catalog: &Catalog) -> Self {
        let untrimmed = path.trim_start_matches('/');
        let path = untrimmed.trim_end_matches('/');
        let raw: Vec<&str> = path.splitn(SEGMENTS, '/').collect();
        let parts: Vec<_> = raw.iter().map(|part| percent::decode(part)).collect();
        let mut info = Self {
            path: ["/", &percent::decode(path)].concat(),
            verb: method.as_str().to_ascii_lowercase(),
            ..Self::default()
        };
        let mut unread = match parts.as_slice() {
            [api, version, after @ ..] if api == "api" && !after.is_empty() => {
                info.version.push_str(version);
                after
            }
            [apis, group, version, after @ ..] if apis == "apis" && !after.is_empty() => {
                info.group.push_str(group);
                info.version.push_str(version);
                after
            }
            // Any other path is a non-resource URL, such as `/healthz` or `/api/v1`.
            _ => return info,
        };
        info.is_resource = true;
        let has_watch_prefix = unread.len() > 1 && unread[0] == "watch";
        if has_watch_prefix {
            unread = &unread[1..];
        }
        let mut in_namespace = false;
        if unread.len() > 1 && unread[0] == "namespaces" {
            info.namespace.push_str(&unread[1]);
            // `namespaces/a` and `namespaces/a/status` address the Namespace object itself. Their
            // segments stay unread, and become the resource, the name and the subresource below.
            in_namespace = unread.len() > 2 && !matches!(&*unread[2], "status" | "finalize");
            if in_namespace {
                unread = &unread[2..];
            }
        }
        let text = |at: usize| unread.get(at).cloned().unwrap_or_default().into_owned();
        (info.resource, info.name, info.subresource) = (text(0), text(1), text(2));
        let resource_index = parts.len() - unread.len();
        // The parsed part ends after at most three segments: resource, name and subresource.
        let parsed_count = parts.len().min(resource_index + 3);
        info.rest = raw[parsed_count..].join("/");
        // A proxied path keeps its trailing slash, which was trimmed above.
        let has_trailing_slash = untrimmed.len() > path.len();
        if !info.rest.is_empty() && has_trailing_slash {
            info.rest.push('/');
        }
        let named = unread.len() > 1;
        info.verb = verb(method, named, has_watch_prefix, query).to_owned();
        if !named {
            info.parse_field_selector(query);
        }
        // The segment after the resource is the object's name.
        let is_unambiguous = |(at, part): (usize, &Cow<'_, str>)| {
            if at == resource_index + 1 {
                is_name(part)
            } else {
                is_segment(part)
            }
        };
        info.form = PathForm {
            in_namespace,
            named,
            has_watch_prefix,
            has_subresource: unread.len() > 2,
            is_read: matches!(*method, Method::GET | Method::HEAD),
            is_ambiguous: !parts[..parsed_count].iter().enumerate().all(is_unambiguous),
        };
        info.route = info.resolve_route(catalog);
        info
    }

    /// Routes the request among the kinds of `catalog`.
    #[must_use]
    pub fn resolve_route(&self, catalog: &Catalog) -> Route {
        let form = self.form;
        if form.is_ambiguous {
            return Route::NotFound;
        }
        match self.route_by_scope(catalog) {
            Route::Kind(..) if form.has_watch_prefix && form.has_subresource => Route::NotFound,
            Route::Kind(..) if form.has_watch_prefix && !form.is_read => Route::MethodNotAllowed,
            route => route,
        }
    }

    /// Parses a collection's field selector. Selecting `metadata.name` sets the name, so that an
    /// RBAC rule with `resourceNames` allows a list or watch of that object.
    fn parse_field_selector(&mut self, query: &Query) {
        match parse_fields(query.text("fieldSelector").unwrap_or_default()) {
            Ok(fields) => self.fields = fields,
            Err(bad) => self.field_selector_error = Some(bad),
        }
        let named = |field: &&FieldRequirement| field.equal && field.path == "metadata.name";
        if matches!(self.verb.as_str(), "list" | "watch")
            && let Some(field) = self.fields.iter().find(named)
            && is_name(&field.value)
        {
            self.name.clone_from(&field.value);
        }
    }

    /// Looks up the resource and the subresource in `catalog`, and checks their scope. A namespaced
    /// kind is served inside a namespace, and can be listed and watched across all namespaces. A
    /// cluster-scoped kind is served only outside namespaces.
    fn route_by_scope(&self, catalog: &Catalog) -> Route {
        let PathForm {
            in_namespace,
            named,
            ..
        } = self.form;
        let Some(resource_type) = catalog.by_resource(&self.group, &self.version, &self.resource)
        else {
            return match self.rest.is_empty() {
                true => Route::NotInCatalog,
                false => Route::NotFound,
            };
        };
        let subresource = match self.subresource.as_str() {
            "" => None,
            name => match resource_type.subresource(name) {
                None => return Route::NotFound,
                found => found,
            },
        };
        let takes_path = subresource.is_some_and(|subresource| subresource.name == "proxy");
        let has_extra_segments = !self.rest.is_empty() && !takes_path;
        // A kind without the verb `get`, such as Binding, has no objects to address by name.
        let has_unsupported_name = named && !resource_type.has_verb("get");
        if has_extra_segments || has_unsupported_name {
            return Route::NotFound;
        }
        // Kinds that are not stored, such as Bindings, have nothing to list.
        let is_stored = resource_type.is_stored();
        match (resource_type.is_namespaced(), in_namespace) {
            (true, true) | (false, false) => Route::Kind(resource_type.clone(), subresource),
            // This is a collection across all namespaces, such as `/api/v1/pods`.
            (true, false) if is_stored && !named => match self.verb.as_str() {
                "list" | "watch" => Route::Kind(resource_type.clone(), subresource),
                _ => Route::MethodNotAllowed,
            },
            _ => Route::NotFound,
        }
    }

    /// The group and version by which to find an aggregated API server. Returns `None` if such a
    /// server might interpret the path differently from how it was authorized here.
    pub(crate) fn group_version_to_proxy(&self) -> Option<(&str, &str)> {
        let mut segments = self.path.strip_prefix("/apis/")?.split('/');
        let is_plain = !self.form.is_ambiguous
            && segments.clone().all(is_segment)
            && (self.is_resource || segments.clone().count() == 2);
        is_plain.then_some((segments.next()?, segments.next()?))
    }

    /// The attributes for the authorizers.
    #[must_use]
    pub fn attributes<'a>(&'a self, user: &'a UserInfo) -> Attributes<'a> {
        Attributes {
            user,
            verb: &self.verb,
            group: &self.group,
            version: &self.version,
            resource: &self.resource,
            subresource: &self.subresource,
            namespace: &self.namespace,
            name: &self.name,
            path: &self.path,
            fields: &self.fields,
        }
    }
}

fn verb(method: &Method, named: bool, has_watch_prefix: bool, query: &Query) -> &'static str {
    match *method {
        _ if has_watch_prefix => "watch",
        Method::GET | Method::HEAD if named => "get",
        Method::GET | Method::HEAD if query.flag("watch") => "watch",
        Method::GET | Method::HEAD => "list",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if named => "delete",
        Method::DELETE => "deletecollection",
        _ => "",
    }
}

/// Whether `text` is a path segment that every proxy and backend reads in the same way.
fn is_segment(text: &str) -> bool {
    is_name(text) && !text.chars().any(char::is_control)
}

/// Whether `text` is safe as an object's name in a path. Unlike other segments, a name may contain
/// control characters, as a Role's name can.
fn is_name(text: &str) -> bool {
    !matches!(text, "" | "." | "..") && !text.contains(['/', '%'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_parsed_from_the_method_path_and_query() {
        // The expected text is `VERB|API VERSION|RESOURCE|SUBRESOURCE|NAMESPACE|NAME`.
        for (method, target, want) in [
            ("GET", "/api/v1/namespaces", "list|v1|namespaces|||"),
            ("GET", "/api/v1/namespaces/a", "get|v1|namespaces||a|a"),
            (
                "PUT",
                "/api/v1/namespaces/a/finalize",
                "update|v1|namespaces|finalize|a|a",
            ),
            ("GET", "/api/v1/namespaces/a/pods", "list|v1|pods||a|"),
            (
                "GET",
                "/api/v1/namespaces/a/pods?watch=1",
                "watch|v1|pods||a|",
            ),
            (
                "GET",
                "/api/v1/watch/namespaces/a/pods",
                "watch|v1|pods||a|",
            ),
            (
                "GET",
                "/api/v1/pods?fieldSelector=metadata.name%3Dx",
                "list|v1|pods|||x",
            ),
            (
                "POST",
                "/api/v1/namespaces/a/pods/b/exec?command=x",
                "create|v1|pods|exec|a|b",
            ),
            (
                "DELETE",
                "/apis/apps/v1/namespaces/a/deployments",
                "deletecollection|apps/v1|deployments||a|",
            ),
            (
                "PATCH",
                "/apis/apps/v1/namespaces/a/deployments/b/scale",
                "patch|apps/v1|deployments|scale|a|b",
            ),
            (
                "GET",
                "/api/v1/nodes/n/proxy/stats/summary",
                "get|v1|nodes|proxy||n",
            ),
            ("GET", "/api/v1", "get|||||"),
            ("GET", "/healthz", "get|||||"),
        ] {
            let (path, query) = target
                .split_once('?')
                .map_or((target, None), |(path, query)| (path, Some(query)));
            let info = RequestInfo::parse(
                &method.parse().unwrap(),
                path,
                &Query::parse(query),
                &Catalog::built_in(),
            );
            let version = if info.group.is_empty() {
                info.version.clone()
            } else {
                format!("{}/{}", info.group, info.version)
            };
            let got = [
                info.verb,
                version,
                info.resource,
                info.subresource,
                info.namespace,
                info.name,
            ]
            .join("|");
            assert_eq!(got, want, "{method} {target}");
        }
    }

    #[test]
    fn paths_are_routed_by_scope_and_method() {
        // The expected text is the routed resource and subresource, or else the kind of route.
        for (method, target, want) in [
            ("GET", "/api/v1/pods", "pods"),
            ("GET", "/api/v1/namespaces/a/pods/b/log", "pods log"),
            ("GET", "/api/v1/namespaces/a/status", "namespaces status"),
            ("GET", "//api/v1/namespaces/a/pods/", "pods"),
            ("GET", "/api/v1/watch/namespaces/a/pods/b", "pods"),
            ("POST", "/api/v1/namespaces/a/bindings", "bindings"),
            ("DELETE", "/api/v1/pods", "405"),
            ("POST", "/api/v1/watch/namespaces/a/pods", "405"),
            ("GET", "/version", "non-resource"),
            // Cluster-scoped objects are not served in a namespace, and namespaced objects are
            // served only in a namespace.
            ("GET", "/api/v1/namespaces/a/namespaces", "404"),
            ("DELETE", "/api/v1/namespaces/a/namespaces/b", "404"),
            ("GET", "/api/v1/namespaces/a/nodes/n", "404"),
            ("GET", "/api/v1/pods/b", "404"),
            ("POST", "/api/v1/bindings", "404"),
            ("POST", "/api/v1/namespaces/a/bindings/b", "404"),
            ("GET", "/api/v1/namespaces/a/pods/b/nothing", "404"),
            ("GET", "/api/v1/namespaces/a/pods/b/status/c", "404"),
            ("GET", "/api/v1/watch/namespaces/a/pods/b/log", "404"),
            ("GET", "/apis/apps/v1/namespaces/a", "not in catalog"),
            (
                "GET",
                "/apis/a.example/v1/namespaces/a/b/*/c",
                "not in catalog",
            ),
            ("GET", "/apis/a.example/v1/namespaces/a/b/c/d/e", "404"),
            // These have a segment that another server could read as two segments, or drop.
            ("DELETE", "/api/v1/namespaces//pods", "404"),
            ("GET", "/api/v1//pods", "404"),
            ("GET", "/api/v1/namespaces/a%2Fpods", "404"),
            ("GET", "/api/v1/namespaces/a/pods/..%2F..%2Fb", "404"),
            ("GET", "/api/v1/namespaces/../pods", "404"),
            ("GET", "/api/v1/namespaces/a/pods/%2e", "404"),
            ("GET", "/api/v1/namespaces/a%0A/pods/b", "404"),
        ] {
            let info = RequestInfo::parse(
                &method.parse().unwrap(),
                target,
                &Query::default(),
                &Catalog::built_in(),
            );
            let route = match info.route {
                Route::NonResource => "non-resource".to_owned(),
                Route::NotInCatalog => "not in catalog".to_owned(),
                Route::MethodNotAllowed => "405".to_owned(),
                Route::NotFound => "404".to_owned(),
                Route::Kind(resource_type, None) => resource_type.plural.to_string(),
                Route::Kind(resource_type, Some(part)) => {
                    format!("{} {}", resource_type.plural, part.name)
                }
            };
            assert_eq!(route, want, "{method} {target}");
        }
    }

    #[test]
    fn a_field_selector_sets_the_name_only_if_it_selects_exactly_one_name() {
        for (selector, name) in [
            ("metadata.name=x", "x"),
            ("metadata.name==x,spec.nodeName=n", "x"),
            ("metadata.name!=x", ""),
            // The comma is escaped, so this is one term whose value only looks like a second term.
            (r"metadata.namespace!=a\,metadata.name=x", ""),
            ("metadata.name=a/b", ""),
            ("metadata.name", ""),
        ] {
            let query = format!("fieldSelector={}", selector.replace('=', "%3D"));
            let info = RequestInfo::parse(
                &Method::GET,
                "/api/v1/pods",
                &Query::parse(Some(&query)),
                &Catalog::built_in(),
            );
            assert_eq!(info.name, name, "{selector}");
        }
    }

    #[test]
    fn a_proxied_path_is_kept_unchanged() {
        for (path, rest) in [
            ("stats/summary", "stats/summary"),
            ("logs/", "logs/"),
            ("a%2Fb//c%3Fd", "a%2Fb//c%3Fd"),
            ("1/2/3/4/5/6/7/8/9/10/11/12", "1/2/3/4/5/6/7/8/9/10/11/12"),
        ] {
            let path = format!("/api/v1/nodes/n/proxy/{path}");
            let info =
                RequestInfo::parse(&Method::GET, &path, &Query::default(), &Catalog::built_in());
            assert_eq!(info.rest, rest);
            assert!(matches!(info.route, Route::Kind(_, Some(_))), "{path}");
        }
    }
}
