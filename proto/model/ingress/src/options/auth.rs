//! Parses ingress-nginx's annotations for basic and external authentication. If one of them is
//! rejected, every request to the Ingress gets 403, so that the backend is never served
//! unprotected.
//!
//! A `Template` is text with nginx variables.

use caravel_api::{ObjectName, names};
use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method};

use super::given::{AnnotationReader, Parsed};
use crate::credentials::htpasswd::Layout;
use crate::options::edits::header_name;
use crate::options::template::Template;

const MAX_RESPONSE_HEADERS: usize = 64;
const MAX_REQUEST_HEADERS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Basic {
    /// The Secret with the users and their password hashes. Nodes receive it under its name plus
    /// its format, such as `NAME/auth-file`: see [`Layout::feed_name`].
    pub users: ObjectName,
    /// The value of `WWW-Authenticate`.
    pub challenge: HeaderValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct External {
    pub url: AuthUrl,
    pub method: Method,
    /// Where a client is redirected after a 401.
    pub signin: Option<Template>,
    /// Headers to set on the request to the authentication service.
    pub request_headers: Vec<(HeaderName, Template)>,
    /// Headers to copy from that service's response to the backend's request.
    pub response_headers: Vec<HeaderName>,
    /// Whether that service's cookies are also added to error responses.
    pub always_sets_cookie: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthUrl {
    pub is_tls: bool,
    /// The authentication service's host, in lower case. It is `None` for `$host`, the request's
    /// own host. The client chooses that host, so the proxy never resolves it in DNS.
    pub authority: Option<Authority>,
    /// For a host `NAME.NAMESPACE.svc.DOMAIN`, the Service and the domain, which may be empty.
    pub service: Option<(ObjectName, String)>,
    /// The path and the query.
    pub target: Template,
}

impl Basic {
    pub(super) fn read(annotations: &mut AnnotationReader<'_>, namespace: &str) -> Option<Self> {
        let realm = annotations.read("auth-realm", Ok).unwrap_or_default();
        let kind = annotations.read("auth-type", |kind| {
            (kind == "basic").then_some(()).ok_or("is not basic")
        });
        if kind.is_none() {
            annotations.reject_dependents(
                &["auth-secret", "auth-secret-type"],
                "needs auth-type: basic",
            );
            return None;
        }
        let layout = annotations.read("auth-secret-type", |name| {
            Layout::parse(name).ok_or("is not auth-file or auth-map")
        });
        let Some(secret) = annotations.read("auth-secret", |name| own_secret(name, namespace))
        else {
            annotations.reject("auth-type", "needs a valid auth-secret");
            return None;
        };
        let is_safe = |letter: &char| !letter.is_control() && !matches!(letter, '"' | '\\');
        let realm = String::from_iter(realm.chars().filter(is_safe).take(256));
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{realm}\""));
        Some(Self {
            users: layout.unwrap_or(Layout::File).feed_name(&secret),
            challenge: challenge.unwrap_or(HeaderValue::from_static("Basic")),
        })
    }
}

/// Parses `NAME` or `NAMESPACE/NAME`. The Secret must be in `own`, the Ingress's namespace.
fn own_secret(text: &str, own: &str) -> Parsed<ObjectName> {
    let (namespace, name) = text.split_once('/').unwrap_or((own, text));
    if namespace != own {
        return Err("is in another namespace");
    }
    let name_errors = names::dns_subdomain(name);
    if !name_errors.is_empty() {
        return Err("is not a Secret's name");
    }
    Ok(ObjectName::new(own, name))
}

impl External {
    pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Option<Self> {
        let Some(url) = annotations.read("auth-url", AuthUrl::parse) else {
            let names = [
                "auth-signin",
                "auth-signin-redirect-param",
                "auth-method",
                "auth-response-headers",
                "auth-request-redirect",
                "auth-snippet",
                "auth-always-set-cookie",
            ];
            annotations.reject_dependents(&names, "needs a valid auth-url");
            return None;
        };
        let parameter = annotations
            .read("auth-signin-redirect-param", Ok)
            .unwrap_or("rd");
        let redirect = annotations.read("auth-request-redirect", Template::parse);
        let redirect =
            redirect.map(|value| (HeaderName::from_static("x-auth-request-redirect"), value));
        let snippet = annotations
            .read("auth-snippet", set_headers)
            .unwrap_or_default();
        let method = annotations.read("auth-method", |method| match method {
            "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS" => {
                method.parse().map_err(|_| "is not a method")
            }
            _ => Err("is not GET, HEAD, POST, PUT, PATCH, DELETE or OPTIONS"),
        });
        Some(Self {
            url,
            method: method.unwrap_or_default(),
            signin: annotations.read("auth-signin", |url| signin(url, parameter)),
            request_headers: redirect.into_iter().chain(snippet).collect(),
            response_headers: annotations
                .read("auth-response-headers", header_names)
                .unwrap_or_default(),
            always_sets_cookie: annotations
                .flag("auth-always-set-cookie")
                .unwrap_or_default(),
        })
    }
}

impl AuthUrl {
    fn parse(url: &str) -> Parsed<Self> {
        let (is_tls, rest) = match url.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            _ => return Err("is not an http or https URL"),
        };
        let (host, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let authority = match host {
            "$host" | "$http_host" | "$best_http_host" | "$server_name" => None,
            _ => Some(authority(host)?),
        };
        let name = authority
            .as_ref()
            .map_or("", |parsed| parsed.host().trim_end_matches('.'));
        let service = match Vec::from_iter(name.splitn(4, '.'))[..] {
            [name, namespace, "svc"] => Some((ObjectName::new(namespace, name), String::new())),
            [name, namespace, "svc", domain] => {
                Some((ObjectName::new(namespace, name), domain.to_owned()))
            }
            _ => None,
        };
        if target.contains([' ', '"', '<', '>', '#']) {
            return Err("is not a valid URL");
        }
        let slash = if target.starts_with('/') { "" } else { "/" };
        let target = Template::parse(&format!("{slash}{target}"))?;
        Ok(Self {
            is_tls,
            authority,
            service,
            target,
        })
    }

    pub fn port(&self) -> u16 {
        let explicit = self.authority.as_ref().and_then(Authority::port_u16);
        explicit.unwrap_or(if self.is_tls { 443 } else { 80 })
    }
}

fn authority(text: &str) -> Parsed<Authority> {
    const INVALID: &str = "has no valid host: it must be a name, an address or $host";
    let authority: Authority = text.to_ascii_lowercase().parse().map_err(|_| INVALID)?;
    let host = authority.host();
    let has_invalid_port = host.len() != text.len() && authority.port_u16().is_none();
    if text.contains('@') || has_invalid_port {
        return Err(INVALID);
    }
    let name = host.trim_end_matches('.');
    match host.trim_matches(['[', ']']).parse() {
        Ok(ip) if !is_routable(ip) => Err("names a loopback, link-local or multicast address"),
        Err(_) if name == "localhost" => Err("names a loopback address"),
        Err(_) if !names::dns_subdomain(name).is_empty() => Err(INVALID),
        _ => Ok(authority),
    }
}

/// Whether the proxy may connect to an address on behalf of a tenant. Loopback, link-local,
/// multicast and similar addresses are refused. The proxy runs in the node's network namespace, so
/// at those addresses a tenant could reach services of the node that a pod cannot reach.
pub fn is_routable(ip: std::net::IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_local = match ip {
        std::net::IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        std::net::IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    !is_local && !ip.is_loopback() && !ip.is_multicast()
}

/// Parses the sign-in URL. Unless its query already has `parameter`, that parameter is added. Its
/// value is the URL of the original request, to which the client returns after signing in.
fn signin(url: &str, parameter: &str) -> Parsed<Template> {
    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.into_iter().flat_map(|query| query.split('&'));
    if pairs.any(|pair| {
        pair.split_once('=')
            .is_some_and(|(key, _)| key == parameter)
    }) {
        return Template::parse(url);
    }
    let separator = if query.is_some() { '&' } else { '?' };
    Template::parse(&format!(
        "{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"
    ))
}

fn header_names(list: &str) -> Parsed<Vec<HeaderName>> {
    let names = list
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());
    if names.clone().count() > MAX_RESPONSE_HEADERS {
        return Err("has more than 64 headers");
    }
    names.map(header_name).collect()
}

/// Parses an `auth-snippet` of `proxy_set_header` directives, which is all that the manuals of
/// Authelia and Authentik use.
fn set_headers(snippet: &str) -> Parsed<Vec<(HeaderName, Template)>> {
    const UNSUPPORTED: &str = "is not just up to 16 proxy_set_header directives";
    let lines = snippet
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let directives = lines.flat_map(|line| line.split(';')).map(str::trim);
    let directives = directives.filter(|directive| !directive.is_empty());
    if directives.clone().count() > MAX_REQUEST_HEADERS {
        return Err(UNSUPPORTED);
    }
    let parse = |directive: &str| {
        let Some(("proxy_set_header", rest)) = directive.split_once(char::is_whitespace) else {
            return Err(UNSUPPORTED);
        };
        let (name, value) = rest
            .trim()
            .split_once(char::is_whitespace)
            .ok_or(UNSUPPORTED)?;
        let value = value.trim();
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        let value = unquoted.unwrap_or(value);
        if value.contains(['"', '\'', '\\']) {
            return Err(UNSUPPORTED);
        }
        Ok((header_name(name)?, Template::parse(value)?))
    };
    directives.map(parse).collect()
}
