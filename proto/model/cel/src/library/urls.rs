//! The CEL library for URLs. As in Go, parts are returned as written: no default port is dropped
//! and no path is normalized.

use std::collections::BTreeMap;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{Key, Value};

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    budget: &mut Budget,
) -> Result<Option<Value>, Failure> {
    let invalid =
        || Failure::of("URL parse error during conversion from string: invalid URI for request");
    let parts = match (name, arguments) {
        ("isURL", [Value::Text(text)]) => return Ok(Some(Value::Bool(split(text).is_some()))),
        ("url", [Value::Text(text)]) => {
            return split(text)
                .map(|_| Some(Value::Url(text.clone())))
                .ok_or_else(invalid);
        }
        (_, [Value::Url(text)]) => split(text).ok_or_else(invalid)?,
        _ => return Ok(None),
    };
    Ok(Some(match name {
        ".getScheme" => Value::text(parts.scheme.to_ascii_lowercase()),
        ".getHost" => Value::text(parts.host),
        ".getHostname" => Value::text(parts.hostname),
        ".getPort" => Value::text(parts.port),
        ".getEscapedPath" => {
            let escaped = parts.path.bytes().map(|byte| match byte {
                _ if byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte) => {
                    char::from(byte).to_string()
                }
                _ => format!("%{byte:02X}"),
            });
            Value::text(escaped.collect::<String>())
        }
        ".getQuery" => {
            let mut query: BTreeMap<Key, Vec<Value>> = BTreeMap::new();
            for (key, value) in url::form_urlencoded::parse(parts.query.as_bytes()) {
                budget.spend(30 * COST_UNIT)?;
                query
                    .entry(Key::from(&*key))
                    .or_default()
                    .push(Value::text(value));
            }
            let lists = query
                .into_iter()
                .map(|(key, values)| (key, Value::list(values)));
            Value::Map(lists.collect::<BTreeMap<_, _>>().into())
        }
        _ => return Ok(None),
    }))
}

#[derive(Default)]
struct Parts<'a> {
    scheme: &'a str,
    /// The host with its port, whereas `hostname` has neither the port nor IPv6 brackets.
    host: &'a str,
    hostname: &'a str,
    port: &'a str,
    path: &'a str,
    query: &'a str,
}

/// Splits an absolute URL or an absolute path. Returns `None` for anything else.
///
/// ```text
/// https://user@[::1]:443/a?k=1#f
/// scheme: https   host: [::1]:443   hostname: ::1   port: 443   path: /a   query: k=1
/// ```
fn split(text: &str) -> Option<Parts<'_>> {
    let mut parts = Parts::default();
    let mut rest = text.split('#').next()?;
    (rest, parts.query) = rest.split_once('?').unwrap_or((rest, ""));
    let starts_with_hex_byte =
        |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    // Control characters are invalid, and so is a malformed percent escape before the query.
    let has_valid_escapes = rest.split('%').skip(1).all(starts_with_hex_byte);
    if text.bytes().any(|byte| byte.is_ascii_control()) || !has_valid_escapes {
        return None;
    }
    // Anything other than an absolute path must start with a scheme.
    if !rest.starts_with('/') {
        (parts.scheme, rest) = rest.split_once(':')?;
        if !is_scheme(parts.scheme) {
            return None;
        }
    }
    if let Some(after) = rest.strip_prefix("//") {
        let (authority, path) = after.split_at(after.find('/').unwrap_or(after.len()));
        (parts.host, parts.path) = (authority.rsplit('@').next()?, path);
        // If the host ends in `]`, its colons belong to an IPv6 address, and there is no port.
        let port = parts
            .host
            .rsplit_once(':')
            .filter(|_| !parts.host.ends_with(']'));
        (parts.hostname, parts.port) = port.unwrap_or((parts.host, ""));
        if let Some(inner) = parts.hostname.strip_prefix('[') {
            parts.hostname = inner.strip_suffix(']')?;
        }
        let is_port_numeric = parts.port.bytes().all(|byte| byte.is_ascii_digit());
        if !is_port_numeric || authority.contains([' ', '\\', '^', '`', '{', '|', '}']) {
            return None;
        }
    } else if rest.starts_with('/') {
        parts.path = rest;
    }
    Some(parts)
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
}
