//! Handles the annotations of other Ingress controllers. The supported annotations of ingress-nginx
//! and Traefik become options of Caravel's proxy. Any other annotation is reported as a problem.
//!
//! A *guard* is an annotation that may restrict access. Ignoring an unsupported guard would open
//! the application to everybody, so the Ingress is *closed* instead: every request gets 403.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::field::abbreviated;
use caravel_gateway::cors::Cors;

use super::given::{AnnotationReader, NGINX, boolean, ranges};
use super::{Features, MAX_TIMEOUT_SECONDS, Options, aliases};
use crate::options::snippet::{Snippet, size};
use crate::problem::Problem;
use crate::tenancy::served;

const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";
/// The annotation prefixes of controllers that run in the cluster.
const CONTROLLER_PREFIXES: &[&str] = &[
    NGINX,
    "ingress.kubernetes.io/",
    TRAEFIK,
    "haproxy.org/",
    "haproxy-ingress.github.io/",
    "nginx.org/",
    "nginx.com/",
    "konghq.com/",
];
/// Substrings of the names of annotations that restrict access, or hold configuration that may.
const GUARD_NAME_PARTS: &[&str] = &[
    "auth",
    "allow-list",
    "allowlist",
    "whitelist",
    "deny",
    "blacklist",
    "snippet",
    "middlewares",
    "plugins",
    "policies",
    "jwt",
    "modsecurity",
    "proxy-ssl-verify",
    "waf",
    "tls.options",
    "entrypoints",
    "-acl",
    "config-backend",
    "config-frontend",
    "permanent-redirect",
    "temporal-redirect",
];
/// The name prefixes of the guards that apply to every Ingress with the same host.
const HOST_GUARD_PREFIXES: &[&str] = &["auth-tls-", "server-snippet"];
/// Annotations that match `GUARD_NAME_PARTS` but restrict nothing.
const HARMLESS: &[&str] = &[
    "auth-cache-duration",
    "auth-cache-key",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
    "limit-allowlist",
    "limit-whitelist",
    "modsecurity-transaction-id",
    "permanent-redirect-code",
    "proxy-ssl-verify-depth",
    "temporal-redirect-code",
];
/// Annotations that only tune nginx itself, and are accepted silently.
const NGINX_TUNING: &[&str] = &[
    "client-body-buffer-size",
    "proxy-buffer-size",
    "proxy-buffering",
    "proxy-buffers-number",
    "proxy-busy-buffers-size",
    "proxy-connect-timeout",
    "proxy-max-temp-file-size",
];
/// Misspelt annotations that some Helm charts ship. ingress-nginx ignores them, so they do not
/// close the Ingress.
const MISSPELT: &[&str] = &["server-snippets", "configuration-snippets"];
const ALLOWLIST: &str = "allowlist-source-range";

pub(crate) fn is_foreign(key: &str) -> bool {
    CONTROLLER_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix))
}

/// Applies the annotations to `options`, and returns a problem for each that has no effect.
///
/// Each annotation is handled by the first of these that knows it:
///
/// 1. `traefik_is_tls_only`, for Traefik's choice between HTTP and HTTPS.
/// 2. `Features::read`, for ingress-nginx's larger features, such as authentication.
/// 3. `set_option`, for ingress-nginx's simple options.
/// 4. `add_snippet`, for a snippet of nginx configuration.
///
/// An annotation that is invalid, or that none of them knows, becomes a problem. If it is a guard,
/// it also closes the Ingress.
pub(super) fn apply(
    options: &mut Options,
    namespace: &str,
    annotations: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let (mut problems, mut reader) = (Vec::new(), AnnotationReader::new(annotations));
    if annotations.keys().any(|key| key.starts_with(NGINX)) {
        // The features are parsed in advance. `reader.outcomes` tells the loop below which
        // annotations they have read, and whether each was valid.
        options.features = Features::read(&mut reader, namespace);
    }
    for (key, value) in annotations.iter().filter(|(key, _)| is_foreign(key)) {
        if let Some(is_tls_only) = traefik_is_tls_only(key, value) {
            // Redirect HTTP to HTTPS, unless ingress-nginx's `ssl-redirect` is "false". The loop
            // has already applied that annotation, because `nginx.` sorts before `traefik.`.
            if is_tls_only && options.ssl_redirect {
                options.force_ssl_redirect = true;
            }
            continue;
        }
        let name = key.strip_prefix(NGINX);
        let feature_outcome = name.and_then(|name| reader.outcomes.get(name).copied());
        // An annotation of ingress-nginx that no feature has read may be a simple option.
        let result = match (feature_outcome, name) {
            (None, Some(name)) => set_option(options, name, value.trim(), annotations),
            _ => feature_outcome,
        };
        // `result` is `None` if neither the features nor `set_option` know the annotation.
        let why = match result {
            Some(Ok(())) => continue,
            Some(Err(why)) => format!("{:?} {why}", abbreviated(value)),
            None if matches!(name, Some("configuration-snippet" | "server-snippet")) => {
                match add_snippet(options, key, value) {
                    Ok(ignored) => {
                        problems.extend(ignored);
                        continue;
                    }
                    Err(why) => why,
                }
            }
            None => "it is not supported".to_owned(),
        };
        // The annotation has no effect, for the reason `why`. Decide whether it closes the Ingress.
        let is_rejected_by_feature = feature_outcome.is_some();
        if may_restrict_access(key, value, is_rejected_by_feature) {
            close(options, key, &why, &mut problems);
        } else {
            let message = format!("{key} has no effect: {why}");
            problems.push(Problem {
                reason: "UnsupportedAnnotation",
                message,
            });
        }
    }
    apply_snippet_limits(options, &reader);
    problems
}

/// Closes the Ingress because of the guard `key`, which has no effect for the reason `why`.
pub(super) fn close(options: &mut Options, key: &str, why: &str, problems: &mut Vec<Problem>) {
    options.is_closed = true;
    options.closes_hosts |= HOST_GUARD_PREFIXES
        .iter()
        .any(|start| without_prefix(key).starts_with(start));
    let reason = "IngressClosed";
    let message = format!("{key} may restrict access, and {why}: every request gets 403");
    // Put this problem first, since only the first few are reported.
    problems.insert(0, Problem { reason, message });
}

/// Whether an annotation is a guard under a prefix that names Caravel, such as `caravel.io/`.
/// Caravel has no guard of its own, so the author has guessed the name.
pub fn is_guessed_guard(key: &str, value: &str) -> bool {
    const MORE_PARTS: [&str; 3] = ["allowed", "source-range", "password"];
    let key = key.to_ascii_lowercase();
    key.split_once('/').is_some_and(|(prefix, name)| {
        let has_guard_name = MORE_PARTS.iter().any(|part| name.contains(part));
        prefix.contains("caravel") && (has_guard_name || may_restrict_access(&key, value, false))
    })
}

fn without_prefix(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or_default()
}

/// Whether an annotation that has no effect is a guard, and so must close the Ingress.
fn may_restrict_access(key: &str, value: &str, is_rejected_by_feature: bool) -> bool {
    let name = without_prefix(key);
    let has_guard_name =
        GUARD_NAME_PARTS.iter().any(|part| name.contains(part)) && !HARMLESS.contains(&name);
    let is_misspelt = key
        .strip_prefix(NGINX)
        .is_some_and(|name| MISSPELT.contains(&name));
    // A guard that is turned off restricts nothing. But an empty allowlist does not count as off,
    // and neither does a value that a feature has rejected, such as `auth-url: "false"`.
    let is_off = matches!(value.trim(), "" | "false" | "off")
        && name != ALLOWLIST
        && !is_rejected_by_feature;
    // Traefik's entry points `web` and `websecure` are public, so selecting them restricts nothing.
    let is_public = name.ends_with("entrypoints")
        && value
            .split(',')
            .all(|entry| matches!(entry.trim(), "web" | "websecure"));
    has_guard_name && !is_off && !is_public && !is_misspelt
}

/// Interprets an annotation that selects among Traefik's HTTP and HTTPS ports, and returns whether
/// it allows only HTTPS. Traefik serves such an Ingress over HTTPS even if it names no certificate,
/// so the caller forces the redirect. Returns `None` for any other annotation.
fn traefik_is_tls_only(key: &str, value: &str) -> Option<bool> {
    match key.strip_prefix(TRAEFIK)? {
        "router.entrypoints" => match value.replace(' ', "").as_str() {
            "web,websecure" | "websecure,web" => Some(false),
            list => list
                .split(',')
                .all(|entry| entry == "websecure")
                .then_some(true),
        },
        "router.tls" => boolean(value.trim()).filter(|is_on| *is_on),
        _ => None,
    }
}

/// Parses a snippet of nginx configuration into `options`. Returns a problem if one of its
/// directives is ignored, and an error if the whole snippet is not supported.
fn add_snippet(options: &mut Options, key: &str, text: &str) -> Result<Option<Problem>, String> {
    let is_server_snippet = key.ends_with("server-snippet");
    let mut snippet = Snippet::parse(text, is_server_snippet)?;
    let ignored = snippet.ignored.take().map(|directive| Problem {
        reason: "UnsupportedAnnotation",
        message: format!("{key}: its directive {directive} has no effect"),
    });
    let features = options.features.get_or_insert_default();
    if is_server_snippet {
        features.server_snippet = Some(snippet.into());
    } else {
        features.snippet = Some(snippet.into());
    }
    Ok(ignored)
}

/// Applies the timeouts and the body size of snippets. A snippet can only lengthen the timeout. A
/// snippet's body size is ignored if the Ingress has the annotation `proxy-body-size`.
fn apply_snippet_limits(options: &mut Options, reader: &AnnotationReader<'_>) {
    let snippets = options
        .features
        .iter()
        .flat_map(|features| [&features.server_snippet, &features.snippet]);
    for snippet in snippets.flatten() {
        let timeout = options.timeout.max(snippet.timeout.unwrap_or_default());
        options.timeout = timeout.min(Duration::from_secs(MAX_TIMEOUT_SECONDS));
        if let (Some(bytes), None) = (snippet.max_body, reader.text("proxy-body-size")) {
            options.max_body = bytes;
        }
    }
}

/// Applies one annotation of ingress-nginx. Returns `None` if its name is not supported.
fn set_option(
    options: &mut Options,
    name: &str,
    value: &str,
    all: &BTreeMap<String, String>,
) -> Option<Result<(), &'static str>> {
    let flag = || boolean(value).ok_or("is not true or false");
    Some(match name {
        // Each namespace has a budget for snippets and host aliases. The API server sets the
        // annotation `EXTRAS_DISABLED` on an Ingress that exceeds that budget.
        "configuration-snippet" | "server-snippet" | "server-alias" | "from-to-www-redirect"
            if all.contains_key(served::EXTRAS_DISABLED) =>
        {
            Err("exceeds the namespace's budget for snippets and aliases")
        }
        ALLOWLIST if value.is_empty() => Err("lists no address"),
        // If both names are set, the allowlist wins.
        "whitelist-source-range" if all.contains_key(&format!("{NGINX}{ALLOWLIST}")) => Ok(()),
        "whitelist-source-range" | ALLOWLIST => {
            ranges(value).map(|parsed| options.allowed = parsed)
        }
        "denylist-source-range" => ranges(value).map(|parsed| options.denied = parsed),
        "ssl-redirect" => flag().map(|parsed| options.ssl_redirect = parsed),
        "force-ssl-redirect" => flag().map(|parsed| options.force_ssl_redirect = parsed),
        "enable-access-log" => flag().map(|parsed| options.access_log = parsed),
        "proxy-body-size" => size(value).map(|parsed| options.max_body = parsed),
        "proxy-read-timeout" | "proxy-send-timeout" => {
            seconds(value).map(|_| options.timeout = longer_timeout(all))
        }
        "backend-protocol" => match value.to_ascii_uppercase().as_str() {
            protocol @ ("HTTP" | "HTTPS" | "GRPC" | "GRPCS") => {
                options.is_grpc = matches!(protocol, "GRPC" | "GRPCS");
                options.backend_tls = matches!(protocol, "HTTPS" | "GRPCS");
                Ok(())
            }
            _ => Err("is not HTTP, HTTPS, GRPC or GRPCS"),
        },
        "upstream-vhost" => {
            let host = value.parse().ok().filter(|_| !value.contains(['$', '@']));
            host.map(|authority| options.backend_host = Some(authority))
                .ok_or("is not a host")
        }
        "enable-cors" => flag().map(|is_on| options.cors = is_on.then(|| cors(all).into())),
        // `cors` reads these.
        "cors-allow-origin"
        | "cors-allow-methods"
        | "cors-allow-headers"
        | "cors-expose-headers"
        | "cors-allow-credentials"
        | "cors-max-age" => Ok(()),
        "proxy-request-buffering" if matches!(value, "on" | "off") => {
            options.buffers_requests = value == "on";
            Ok(())
        }
        // These two are only validated here. The module `aliases` applies them.
        "server-alias" => aliases::parse(value).map(drop),
        "from-to-www-redirect" => flag().map(drop),
        // The remaining annotations need no action.
        "proxy-http-version" if value == "1.1" => Ok(()),
        "connection-proxy-header" if value == "keep-alive" => Ok(()),
        _ if NGINX_TUNING.contains(&name) => Ok(()),
        "proxy-ssl-verify" if value == "off" => Ok(()),
        _ => return None,
    })
}

/// The proxy has one timeout, so it takes the longer of ingress-nginx's two. One that is missing or
/// invalid counts as the default.
fn longer_timeout(all: &BTreeMap<String, String>) -> Duration {
    let timeout = |name: &str| {
        let text = all.get(&format!("{NGINX}{name}"));
        let given = text.and_then(|text| seconds(text).ok());
        given.unwrap_or(Options::default().timeout)
    };
    timeout("proxy-read-timeout").max(timeout("proxy-send-timeout"))
}

fn seconds(value: &str) -> Result<Duration, &'static str> {
    let seconds = value.trim().parse::<u64>().ok().filter(|count| *count > 0);
    let seconds = seconds.ok_or("is not a number of seconds")?;
    Ok(Duration::from_secs(seconds.min(MAX_TIMEOUT_SECONDS)))
}

/// The CORS settings, with ingress-nginx's defaults.
fn cors(all: &BTreeMap<String, String>) -> Cors {
    let text = |name: &str| {
        all.get(&format!("{NGINX}cors-{name}"))
            .map(|value| value.trim())
    };
    let list = |name, default| {
        let items = text(name).unwrap_or(default).split(',').map(str::trim);
        Vec::from_iter(
            items
                .filter(|item| !item.is_empty())
                .take(256)
                .map(str::to_owned),
        )
    };
    let mut allow_origins = list("allow-origin", "*");
    // A wildcard is valid only as the whole origin, or as the first label of the host.
    allow_origins
        .retain(|origin| origin == "*" || !origin.replacen("://*.", "://", 1).contains('*'));
    let headers = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
    Cors {
        // With `*`, browsers send no credentials.
        allow_credentials: text("allow-credentials").and_then(boolean) != Some(false)
            && !allow_origins.iter().any(|origin| origin == "*"),
        allow_origins,
        // A wildcard matches exactly one DNS label.
        one_label: true,
        allow_methods: list("allow-methods", "GET,PUT,POST,DELETE,PATCH,OPTIONS"),
        allow_headers: list("allow-headers", headers),
        expose_headers: list("expose-headers", ""),
        max_age: Some(
            text("max-age")
                .and_then(|seconds| seconds.parse().ok())
                .unwrap_or(1_728_000),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies one annotation, and returns the options and the reasons of its problems.
    fn parse(key: &str, value: &str) -> (Options, String) {
        let key = if key.contains('/') {
            key.to_owned()
        } else {
            format!("{NGINX}{key}")
        };
        let mut options = Options::default();
        let problems = apply(&mut options, "a", &[(key, value.to_owned())].into());
        (
            options,
            problems.iter().map(|problem| problem.reason).collect(),
        )
    }

    #[test]
    fn an_access_rule_is_enforced_or_closes_the_ingress() {
        // Columns: the annotation and its value, whether 192.0.2.1 is admitted, and the reason of
        // the reported problem.
        for (key, value, admits, reason) in [
            ("whitelist-source-range", "10.0.0.0/8, 192.0.2.1", true, ""),
            ("allowlist-source-range", "10.0.0.0/8", false, ""),
            ("denylist-source-range", "192.0.2.0/24", false, ""),
            (
                "whitelist-source-range",
                "192.0.2.0/24; 10.0.0.1",
                false,
                "IngressClosed",
            ),
            ("whitelist-source-range", ",", false, "IngressClosed"),
            ("allowlist-source-range", "", false, "IngressClosed"),
            ("limit-whitelist", "10.0.0", true, "UnsupportedAnnotation"),
            (
                "haproxy.org/route-acl",
                "src 10.0.0.1",
                false,
                "IngressClosed",
            ),
            ("auth-type", "basic", false, "IngressClosed"),
            ("server-snippet", "auth_request /a;", false, "IngressClosed"),
            (
                "server-snippets",
                "location / {}",
                true,
                "UnsupportedAnnotation",
            ),
            (
                "nginx.org/server-snippets",
                "deny all;",
                false,
                "IngressClosed",
            ),
            ("proxy-buffer-size", "16k", true, ""),
            (
                "traefik.ingress.kubernetes.io/router.middlewares",
                "a-sso@kubernetescrd",
                false,
                "IngressClosed",
            ),
            (
                "traefik.ingress.kubernetes.io/router.entrypoints",
                "internal",
                false,
                "IngressClosed",
            ),
            (
                "traefik.ingress.kubernetes.io/router.entrypoints",
                "web",
                true,
                "UnsupportedAnnotation",
            ),
            ("enable-global-auth", "false", true, "UnsupportedAnnotation"),
            ("auth-always-set-cookie", "false", true, ""),
            ("auth-signin", "off", true, ""),
            ("auth-signin", "/login", false, "IngressClosed"),
            ("permanent-redirect", "elsewhere", false, "IngressClosed"),
            (
                "permanent-redirect-code",
                "200",
                true,
                "UnsupportedAnnotation",
            ),
            ("rewrite-target", "/$unknown", true, "UnsupportedAnnotation"),
            ("cert-manager.io/cluster-issuer", "a", true, ""),
        ] {
            let (options, reasons) = parse(key, value);
            let found = (options.admits([192, 0, 2, 1].into()), &*reasons);
            assert_eq!(found, (admits, reason), "{key}: {value}");
        }
    }

    #[test]
    fn an_ingress_that_traefik_serves_only_over_tls_redirects_to_https() {
        for (name, value, is_redirected, reason) in [
            ("router.entrypoints", "websecure", true, ""),
            ("router.entrypoints", "web, websecure", false, ""),
            ("router.entrypoints", "", false, "UnsupportedAnnotation"),
            ("router.tls", "true", true, ""),
            ("router.tls", "false", false, "UnsupportedAnnotation"),
        ] {
            let (options, reasons) = parse(&format!("{TRAEFIK}{name}"), value);
            let found = (options.force_ssl_redirect, &*reasons);
            assert_eq!(found, (is_redirected, reason), "{name}: {value}");
        }
    }

    #[test]
    fn an_ingress_that_turns_redirects_off_is_not_redirected_for_traefik() {
        let annotations = [
            (format!("{TRAEFIK}router.tls"), "true".to_owned()),
            (format!("{NGINX}ssl-redirect"), "false".to_owned()),
        ];
        let mut options = Options::default();
        apply(&mut options, "a", &annotations.into());
        assert!(!options.force_ssl_redirect);
    }

    #[test]
    fn authentication_that_is_not_fully_understood_closes_the_ingress() {
        let basic = [("auth-type", "basic"), ("auth-secret", "users")];
        let external = [
            ("auth-url", "http://sso.b.svc:4180/auth"),
            ("auth-method", "GET"),
        ];
        // Columns: the base annotations, the name and the value of one more annotation, and a part
        // of the problem's message. An empty message means that the Ingress stays open.
        #[rustfmt::skip] // a table
        let cases = [
            (basic, "auth-secret", "a/users", ""),
            (basic, "auth-realm", "\"\r\n", ""),
            (basic, "auth-secret", "b/users", "another namespace"),
            (basic, "auth-secret", "", "needs a valid auth-secret"),
            (basic, "auth-type", "digest", "is not basic"),
            (basic, "auth-type", "", "needs auth-type"),
            (basic, "auth-secret-type", "off", "is not auth-file"),
            (external, "auth-url", "https://$host/oauth2/auth?a=$request_method", ""),
            (external, "auth-cache-key", "$cookie_a", ""),
            (external, "auth-snippet", "# a\nproxy_set_header X-A $http_host;\nproxy_set_header B \"\";", ""),
            (external, "auth-snippet", "proxy_pass http://b;", "proxy_set_header"),
            (external, "auth-response-headers", "X-User,Content-Length", "sets itself"),
            (external, "auth-proxy-set-headers", "a/b", "not supported"),
            (external, "auth-url", "false", "not an http"),
            (external, "auth-url", "http://$http_x_target/", "no valid host"),
            (external, "auth-url", "http://sso.$host/", "no valid host"),
            (external, "auth-url", "http://a@sso.test/", "no valid host"),
            (external, "auth-url", "http://sso.test:99999/", "no valid host"),
            (external, "auth-url", "http://localhost/", "loopback"),
            (external, "auth-url", "http://[::ffff:127.0.0.1]/", "loopback"),
            (external, "auth-url", "http://169.254.0.1/", "link-local"),
        ];
        for (base, name, value, why) in cases {
            let all = base.into_iter().chain([(name, value)]);
            let all = all.map(|(name, value)| (format!("{NGINX}{name}"), value.to_owned()));
            let mut options = Options::default();
            let problems = format!("{:?}", apply(&mut options, "a", &all.collect()));
            assert_eq!(options.is_closed, !why.is_empty(), "{name}: {value}");
            assert!(
                options.is_closed || options.authenticates(),
                "{name}: {value}"
            );
            assert!(problems.contains(why), "{problems}");
        }
    }

    #[test]
    fn cors_allows_no_more_than_ingress_nginx() {
        let origins = "https://*.a.test, https://*b.test, http://*";
        let all = [("allow-origin", origins), ("allow-credentials", "False")];
        let all = all.map(|(name, value)| (format!("{NGINX}cors-{name}"), value.to_owned()));
        let cors = cors(&all.into());
        assert!(!cors.allow_credentials);
        for (origin, expected) in [
            ("https://x.a.test", true),
            ("https://x.y.a.test", false),
            ("https://xb.test", false),
            ("http://c.test", false),
        ] {
            assert_eq!(cors.allows(origin), expected, "{origin}");
        }
    }

    #[test]
    fn values_are_read_as_ingress_nginx_reads_them() {
        let headers = cors(&BTreeMap::new()).headers(&http::Method::GET, &http::HeaderMap::new());
        assert_eq!(headers["access-control-allow-origin"], "*");
        assert!(parse("proxy-request-buffering", "on").0.buffers_requests);
        let (tuned, _) = parse(
            "server-snippet",
            "client_max_body_size 1k; grpc_read_timeout 1h;",
        );
        assert_eq!((tuned.max_body, tuned.timeout.as_secs()), (1024, 3600));
        assert_eq!(parse("proxy-body-size", "8M").0.max_body, 8 << 20);
        assert_eq!(parse("proxy-body-size", "0").0.max_body, u64::MAX);
        assert_eq!(parse("proxy-body-size", "8Mi").1, "UnsupportedAnnotation");
        assert_eq!(
            parse("proxy-read-timeout", "3600").0.timeout.as_secs(),
            3600
        );
        let (options, _) = parse("backend-protocol", "grpcs");
        assert!(options.is_grpc && options.backend_tls);
        let (options, _) = parse("enable-cors", "true");
        // The default origin is `*`, which rules out credentials.
        assert!(!options.cors.unwrap().allow_credentials);
    }
}
