//! Parses the annotations of an Ingress into [`Options`]. A value that cannot be parsed is
//! reported, and the default applies.
//!
//! A *guard* is an annotation that keeps some requests from the backend: an address list,
//! authentication, a redirect, or a *snippet* of nginx configuration that may block a request.

mod affinity;
pub(crate) mod aliases;
mod auth;
mod canary;
pub mod edits;
mod features;
pub(crate) mod foreign;
mod given;
mod headers;
mod limits;
pub mod path_pattern;
mod redirect;
pub mod rewrite;
pub mod settings;
pub mod snippet;
pub mod template;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::field::abbreviated;
use caravel_api::{Quantity, names};
use caravel_gateway::cors::Cors;
use http::HeaderValue;
use ipnet::IpNet;

use crate::problem::Problem;
pub use affinity::pod_for;
pub(crate) use affinity::service_key;
pub use auth::{AuthUrl, Basic, External, is_routable};
use edits::Edit;
pub use features::Features;
pub use foreign::is_guessed_guard;
pub(crate) use given::NGINX;
pub use limits::Limits;
use snippet::Snippet;
use template::Template;

pub(crate) const PREFIX: &str = "ingress.caravel.io/";
const MAX_TIMEOUT_SECONDS: u64 = 86_400;
const MAX_SHARED_WITH: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Redirects HTTP to HTTPS where the host is under `tls`.
    pub ssl_redirect: bool,
    /// The size limit of a request body, in bytes.
    pub max_body: u64,
    /// The idle timeout for a backend, and for a client in the middle of a body.
    pub timeout: Duration,
    pub access_log: bool,
    /// Redirects HTTP to HTTPS even where the host is not under `tls`.
    pub force_ssl_redirect: bool,
    /// Whether the Ingress is *closed*: it has a guard that the proxy cannot enforce, so every
    /// request gets 403.
    pub is_closed: bool,
    /// Whether that guard applies to whole hosts, and so also closes the namespace's other
    /// Ingresses on those hosts.
    pub closes_hosts: bool,
    /// The allowed client addresses. If empty, all that are not denied are allowed.
    pub allowed: Vec<IpNet>,
    pub denied: Vec<IpNet>,
    /// The optional features, such as authentication, redirects and snippets.
    pub features: Option<Box<Features>>,
    pub cors: Option<Arc<Cors>>,
    /// Whether a request body of unknown length is buffered before the backend gets it.
    pub buffers_requests: bool,
    /// The value of `Strict-Transport-Security`.
    pub hsts: Option<HeaderValue>,
    /// Whether the proxy speaks HTTP/2 to the backends.
    pub is_grpc: bool,
    /// Whether the proxy speaks TLS to the backends. Their certificates are not verified.
    pub backend_tls: bool,
    /// The `Host` that the backends get in place of the request's.
    pub backend_host: Option<http::uri::Authority>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ssl_redirect: true,
            max_body: u64::MAX,
            timeout: Duration::from_secs(60),
            access_log: false,
            force_ssl_redirect: false,
            is_closed: false,
            closes_hosts: false,
            allowed: Vec::new(),
            denied: Vec::new(),
            features: None,
            cors: None,
            buffers_requests: false,
            hsts: None,
            is_grpc: false,
            backend_tls: false,
            backend_host: None,
        }
    }
}

/// An Ingress reserves its hosts, wildcards and path prefixes for its own namespace. The annotation
/// `shared-with` names the other namespaces that may add rules there: `*` or a list with commas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedWith(String);

impl SharedWith {
    fn set(&mut self, value: &str) -> Result<(), &'static str> {
        let listed = Vec::from_iter(value.split(',').map(str::trim).take(MAX_SHARED_WITH + 1));
        let are_names = listed.iter().all(|name| names::dns_label(name).is_empty());
        if listed == ["*"] || (are_names && listed.len() <= MAX_SHARED_WITH) {
            self.0 = listed.join(",");
            Ok(())
        } else {
            Err("must be * or up to 64 namespaces, separated by commas")
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, namespace: &str) -> bool {
        self.0 == "*" || self.0.split(',').any(|name| name == namespace)
    }
}

impl Options {
    /// The options from only the annotations of other controllers, such as ingress-nginx's.
    pub fn of_other_controllers(namespace: &str, annotations: &BTreeMap<String, String>) -> Self {
        let mut options = Self::default();
        foreign::apply(&mut options, namespace, annotations);
        options
    }

    /// Whether the Ingress is not closed, and its address lists allow the client.
    pub fn admits(&self, client: IpAddr) -> bool {
        let is_in = |ranges: &[IpNet]| ranges.iter().any(|range| range.contains(&client));
        !self.is_closed && !is_in(&self.denied) && (self.allowed.is_empty() || is_in(&self.allowed))
    }

    /// Like [`Self::admits`], but also true if authentication could still admit the client. With
    /// `satisfy: any`, a client whose address is not allowed is admitted if it authenticates.
    pub fn may_admit(&self, client: IpAddr) -> bool {
        let login_suffices = |features: &Features| features.satisfy_any && features.authenticates();
        self.admits(client)
            || !self.is_closed && self.features.as_deref().is_some_and(login_suffices)
    }

    pub fn authenticates(&self) -> bool {
        self.features
            .as_deref()
            .is_some_and(Features::authenticates)
    }

    /// Whether the Ingress has any check besides the address lists.
    pub fn checks_requests(&self) -> bool {
        self.authenticates()
            || self.guarding_snippet().is_some()
            || self.redirect().is_some()
            || self
                .features
                .as_ref()
                .is_some_and(|features| features.limits.is_some())
    }

    pub fn redirect(&self) -> Option<&redirect::Redirect> {
        self.features.as_ref()?.redirect.as_ref()
    }

    pub fn canary(&self) -> Option<&canary::Canary> {
        self.features.as_ref()?.canary.as_ref()
    }

    /// The name under which nodes receive the htpasswd lines for the Ingress's basic
    /// authentication.
    pub fn users(&self) -> Option<&caravel_api::ObjectName> {
        Some(&self.features.as_ref()?.basic.as_ref()?.users)
    }

    /// The `configuration-snippet`, if it may block or rewrite a request.
    pub(crate) fn guarding_snippet(&self) -> Option<&Snippet> {
        self.features
            .as_ref()?
            .snippet
            .as_deref()
            .filter(|snippet| snippet.restricts)
    }

    /// The `server-snippet`. It is `None` for a canary Ingress, because ingress-nginx ignores a
    /// canary's snippet.
    pub(crate) fn server_snippet(&self) -> Option<&Snippet> {
        self.features
            .as_ref()?
            .server_snippet
            .as_deref()
            .filter(|_| self.canary().is_none())
    }

    pub(crate) fn headers(&self) -> &[Edit<Template>] {
        self.features
            .as_ref()
            .map_or(&[], |features| &features.headers)
    }

    pub(crate) fn ssl_passthrough(&self) -> bool {
        self.features
            .as_ref()
            .is_some_and(|features| features.ssl_passthrough)
    }

    /// Whether a guard covers whole hosts, and not only the paths of this Ingress.
    pub(crate) fn guards_hosts(&self) -> bool {
        self.closes_hosts
            || self
                .server_snippet()
                .is_some_and(|snippet| snippet.restricts)
    }

    pub(crate) fn is_guarded(&self) -> bool {
        self.is_closed
            || !self.allowed.is_empty()
            || !self.denied.is_empty()
            || self.authenticates()
            || self.guarding_snippet().is_some()
            || self.redirect().is_some()
    }

    /// Whether `self` and `other` have exactly the same guards.
    pub(crate) fn has_same_guards(&self, other: &Self) -> bool {
        fn guards(options: &Options) -> impl PartialEq {
            let features = options
                .features
                .as_ref()
                .filter(|enabled| enabled.authenticates());
            let authentication =
                features.map(|enabled| (&enabled.basic, &enabled.external, enabled.satisfy_any));
            (
                options.is_closed,
                &options.allowed,
                &options.denied,
                authentication,
                options.redirect(),
                options.guarding_snippet().map(|snippet| &snippet.text),
            )
        }
        guards(self) == guards(other)
    }

    /// Returns the options, and a problem for each annotation that has no effect. Caravel's own
    /// annotations override those of other controllers.
    pub(crate) fn parse(
        namespace: &str,
        annotations: Option<&BTreeMap<String, String>>,
    ) -> (Self, SharedWith, Vec<Problem>) {
        let (mut options, mut shared_with) = (Self::default(), SharedWith::default());
        let mut ignored =
            annotations.map_or_else(Vec::new, |all| foreign::apply(&mut options, namespace, all));
        for (key, value) in annotations.into_iter().flatten() {
            if is_guessed_guard(key, value) {
                foreign::close(&mut options, key, "it is unknown", &mut ignored);
                continue;
            }
            let result = match key.strip_prefix(PREFIX) {
                Some("shared-with") => shared_with.set(value),
                Some(name) => options.set(name, value),
                None => Ok(()),
            };
            if let Err(why) = result {
                ignored.push(Problem {
                    reason: "InvalidAnnotation",
                    message: format!("{key}: {:?}: {why}", abbreviated(value)),
                });
            }
        }
        (options, shared_with, ignored)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let flag = || value.parse().map_err(|_| "must be true or false");
        match name {
            "ssl-redirect" => self.ssl_redirect = flag()?,
            "access-log" => self.access_log = flag()?,
            "max-body-size" => {
                let size = Quantity::parse(value).ok();
                // Reject nginx's `10m`, which as a quantity is a hundredth of a byte.
                let size = size.filter(|size| size.milli() >= 1000 && !value.ends_with('m'));
                self.max_body = size
                    .ok_or("must be a size such as 10Mi")?
                    .value()
                    .unsigned_abs();
            }
            "timeout-seconds" => {
                let seconds = value
                    .parse()
                    .ok()
                    .filter(|count| (1..=MAX_TIMEOUT_SECONDS).contains(count));
                self.timeout = Duration::from_secs(seconds.ok_or("must be from 1 to 86400")?);
            }
            "hsts" => {
                self.hsts = Some(hsts(value).ok_or("must be a policy such as max-age=31536000")?)
            }
            "acme" => return Err("unknown annotation; use caravel.io/acme"),
            _ => return Err("unknown annotation"),
        }
        Ok(())
    }
}

fn hsts(policy: &str) -> Option<HeaderValue> {
    let lower = policy.to_ascii_lowercase();
    let mut parts = lower.split(';').map(str::trim);
    let max_age = parts.next()?.strip_prefix("max-age=")?;
    let is_valid = max_age.parse::<u32>().is_ok()
        && policy.len() <= 128
        && parts.all(|part| matches!(part, "includesubdomains" | "preload" | ""));
    if !is_valid {
        return None;
    }
    policy.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_access_rule_under_an_own_prefix_closes_the_ingress() {
        // Columns: the annotation, its value, and the reason of the reported problem.
        #[rustfmt::skip] // a table
        let cases = [
            ("ingress.caravel.io/whitelist-source-range", "10.0.0.0/8", "IngressClosed"),
            ("ingress.caravel.io/Auth-Type", "basic", "IngressClosed"),
            ("ingress.caravel.io/allowed-ips", "10.0.0.1", "IngressClosed"),
            ("caravel.io/denylist", "10.0.0.1", "IngressClosed"),
            ("caravel.ingress.kubernetes.io/auth-url", "http://a/", "IngressClosed"),
            ("ingress.caravel.io/enable-auth", "false", "InvalidAnnotation"),
            ("ingress.caravel.io/access-log", "true", ""),
            ("caravel.io/acme", "true", ""),
            ("example.com/author", "caravel", ""),
        ];
        for (key, value, reason) in cases {
            let annotations = [(key.to_owned(), value.to_owned())].into();
            let (options, _, problems) = Options::parse("a", Some(&annotations));
            let reasons: String = problems.iter().map(|problem| problem.reason).collect();
            assert_eq!(reasons, reason, "{key}");
            let is_open = options.admits([192, 0, 2, 1].into());
            assert_eq!(is_open, reason != "IngressClosed", "{key}");
        }
    }

    #[test]
    fn annotations() {
        let default = Options::default;
        #[rustfmt::skip] // a table
        let cases = [
            ("ssl-redirect", "false", Ok(Options { ssl_redirect: false, ..default() })),
            ("ssl-redirect", "no", Err("true or false")),
            ("max-body-size", "1Ki", Ok(Options { max_body: 1024, ..default() })),
            ("max-body-size", "2000m", Err("such as 10Mi")),
            ("max-body-size", "-1", Err("such as 10Mi")),
            ("timeout-seconds", "5", Ok(Options { timeout: Duration::from_secs(5), ..default() })),
            ("timeout-seconds", "99999999999", Err("1 to 86400")),
            ("shared-with", "a, b", Ok(default())),
            ("shared-with", "a,*", Err("up to 64 namespaces")),
            ("rewrite-target", "/", Err("unknown annotation")),
            ("hsts", "true", Err("such as max-age")),
            ("acme", "true", Err("use caravel.io/acme")),
        ];
        for (name, value, expected) in cases {
            let annotations = [(format!("{PREFIX}{name}"), value.to_owned())].into();
            let (options, _, ignored) = Options::parse("a", Some(&annotations));
            assert_eq!(
                options,
                expected.clone().unwrap_or(default()),
                "{name}={value}"
            );
            assert_eq!(ignored.len(), usize::from(expected.is_err()));
            assert!(
                expected
                    .err()
                    .is_none_or(|why| ignored[0].message.contains(why)),
                "{ignored:?}"
            );
        }
    }
}
