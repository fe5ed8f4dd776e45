//! The less common features of ingress-nginx. An Ingress that uses none of them has no
//! [`Features`], so the proxy skips all their steps for its requests.

use std::sync::Arc;

use caravel_api::names;

use super::affinity::Affinity;
use super::auth::{Basic, External};
use super::canary::Canary;
use super::given::AnnotationReader;
use super::headers;
use super::limits::Limits;
use super::redirect::Redirect;
use crate::options::edits::Edit;
use crate::options::rewrite::Rewrite;
use crate::options::snippet::Snippet;
use crate::options::template::Template;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Features {
    pub use_regex: bool,
    pub rewrite: Option<Rewrite>,
    /// Where `/` is redirected.
    pub app_root: Option<Box<str>>,
    pub redirect: Option<Redirect>,
    pub basic: Option<Basic>,
    /// External authentication (`auth-url`).
    pub external: Option<External>,
    /// Whether `satisfy: any` is set. A request then needs to pass only one of three checks: the
    /// list of allowed source addresses, basic authentication, or external authentication.
    pub satisfy_any: bool,
    pub limits: Option<Limits>,
    pub affinity: Option<Affinity>,
    /// The value of `upstream-hash-by`. Requests for which it expands to the same text go to the
    /// same pod.
    pub hash_by: Option<Template>,
    pub canary: Option<Canary>,
    /// The name of a Service.
    pub(crate) default_backend: Option<Box<str>>,
    pub(crate) ssl_passthrough: bool,
    pub(crate) headers: Vec<Edit<Template>>,
    /// The `configuration-snippet`.
    pub(crate) snippet: Option<Arc<Snippet>>,
    pub(crate) server_snippet: Option<Arc<Snippet>>,
}

impl Features {
    /// Parses the features. An invalid value is recorded in `annotations`, and counts as absent.
    /// The snippets are filled in later.
    pub(super) fn read(
        annotations: &mut AnnotationReader<'_>,
        namespace: &str,
    ) -> Option<Box<Self>> {
        let features = Self {
            use_regex: annotations.flag("use-regex").unwrap_or_default(),
            rewrite: rewrite(annotations),
            app_root: annotations.read("app-root", |path| {
                let is_path =
                    path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok();
                (is_path && path != "/")
                    .then(|| path.into())
                    .ok_or("is not a path below /")
            }),
            redirect: Redirect::read(annotations),
            basic: Basic::read(annotations, namespace),
            external: External::read(annotations),
            satisfy_any: annotations
                .read("satisfy", |value| match value {
                    "any" | "all" => Ok(value == "any"),
                    _ => Err("is not any or all"),
                })
                .unwrap_or_default(),
            limits: Limits::read(annotations),
            affinity: Affinity::read(annotations),
            hash_by: annotations.read("upstream-hash-by", Template::parse),
            canary: Canary::read(annotations),
            default_backend: annotations.read("default-backend", |name| {
                let problems = names::dns_label(name);
                problems
                    .is_empty()
                    .then(|| name.into())
                    .ok_or("is not a Service's name")
            }),
            ssl_passthrough: annotations.flag("ssl-passthrough").unwrap_or_default(),
            headers: headers::read(annotations),
            snippet: None,
            server_snippet: None,
        };
        (features != Self::default()).then(|| features.into())
    }

    pub fn authenticates(&self) -> bool {
        self.basic.is_some() || self.external.is_some()
    }
}

fn rewrite(annotations: &mut AnnotationReader<'_>) -> Option<Rewrite> {
    let Some(mut rewrite) = annotations.read("rewrite-target", |text| Rewrite::parse(text, &[]))
    else {
        // `x-forwarded-prefix` has no meaning without a rewrite, so report it if it is set.
        annotations.reject_dependents(&["x-forwarded-prefix"], "needs rewrite-target");
        return None;
    };
    rewrite.forwarded_prefix = annotations.read("x-forwarded-prefix", Template::parse);
    Some(rewrite)
}
