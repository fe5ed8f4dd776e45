//! The features of ingress-nginx that take several annotations. An Ingress without any has none of this, and its requests skip it.

use super::affinity::Affinity;
use super::auth::{Basic, External};
use super::canary::Canary;
use super::given::Given;
use super::limits::Limits;
use super::redirect::Redirect;
use super::rewrite::Rewrite;
use crate::template::Template;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Features {
    pub use_regex: bool,
    pub rewrite: Option<Rewrite>,
    /// Where `/` is redirected.
    pub app_root: Option<Box<str>>,
    pub redirect: Option<Redirect>,
    pub basic: Option<Basic>,
    pub external: Option<External>,
    /// One of the address list and the two kinds of authentication is enough.
    pub satisfy_any: bool,
    pub limits: Option<Limits>,
    pub affinity: Option<Affinity>,
    /// Requests for which it is the same go to the same pod.
    pub hash_by: Option<Template>,
    pub canary: Option<Canary>,
}

impl Features {
    pub(super) fn read(given: &mut Given<'_>, namespace: &str) -> Option<Box<Self>> {
        let features = Self {
            use_regex: given.flag("use-regex").unwrap_or_default(),
            rewrite: Rewrite::read(given),
            app_root: given.read("app-root", |path| {
                let is_path =
                    path.starts_with('/') && path.parse::<http::uri::PathAndQuery>().is_ok();
                (is_path && path != "/")
                    .then(|| path.into())
                    .ok_or("is not a path below /")
            }),
            redirect: Redirect::read(given),
            basic: Basic::read(given, namespace),
            external: External::read(given),
            satisfy_any: given.read("satisfy", |value| match value {
                "any" | "all" => Ok(value == "any"),
                _ => Err("is not any or all"),
            }) == Some(true),
            limits: Limits::read(given),
            affinity: Affinity::read(given),
            hash_by: given.read("upstream-hash-by", Template::parse),
            canary: Canary::read(given),
        };
        (features != Self::default()).then(|| features.into())
    }

    pub fn authenticates(&self) -> bool {
        self.basic.is_some() || self.external.is_some()
    }
}
