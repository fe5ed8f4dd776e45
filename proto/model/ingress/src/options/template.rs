//! An annotation's text with nginx variables, such as
//! `https://$host/oauth2/start?rd=$escaped_request_uri`.

use std::borrow::Cow;
use std::net::IpAddr;

use http::request::Parts;
use http::{HeaderName, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const MAX_TEMPLATE_BYTES: usize = 4096;
/// The number of capture groups of a regular expression that a template can use: `$0` to `$9`.
pub(crate) const CAPTURE_GROUPS: usize = 10;
const MAX_VARIABLES: usize = 16;
/// The size limit of an expansion, the same as that of a request's head.
const MAX_EXPANDED_BYTES: usize = 64 << 10;
const ESCAPED_IN_URL_COMPONENT: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Box<[Part]>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(Box<str>),
    /// An index into the `captures` of [`Template::expand`].
    Capture(usize),
    Host,
    HostAndPort,
    Port,
    Scheme,
    Method,
    /// The request's path and query.
    Target,
    EscapedTarget,
    Path,
    Query,
    QuestionMark,
    Client,
    Header(HeaderName),
    Cookie(Box<str>),
    Argument(Box<str>),
}

/// The request from which variables get their values. It is as the client sent it, except that the
/// dot segments of its path are [resolved](caravel_gateway::path::resolved).
#[derive(Clone, Copy)]
pub struct Variables<'a> {
    pub head: &'a Parts,
    /// The request's host in lower case, without a port.
    pub host: &'a str,
    pub authority: &'a str,
    pub client: IpAddr,
    pub is_tls: bool,
}

impl Template {
    /// The error is a phrase such as "has a control character", which completes a message about the
    /// text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains(char::is_control) {
            return Err("has a control character");
        }
        let no_variables: &[&str] = &[];
        Self::with_variables(text, no_variables)
    }

    /// Parses a text that may span several lines, and may use the additional `variables`. When the
    /// template is expanded, the values of those variables must be in `captures`, after the
    /// [`CAPTURE_GROUPS`] capture groups.
    pub(crate) fn with_variables(
        text: &str,
        variables: &[impl AsRef<str>],
    ) -> Result<Self, &'static str> {
        if text.len() > MAX_TEMPLATE_BYTES || text.matches('$').count() > MAX_VARIABLES {
            return Err("has more than 4,096 bytes or 16 variables");
        }
        // Each piece after a `$` is a name, followed by literal text. The name is in braces
        // (`${host}x`), is a single digit (`$1`), or is a run of letters, digits and
        // underscores (`$host/`).
        let mut pieces = text.split('$');
        let mut parts = Vec::from_iter(pieces.next().map(|first| Part::Text(first.into())));
        for piece in pieces {
            let (name, rest) = if let Some(braced) = piece.strip_prefix('{') {
                braced.split_once('}').unwrap_or_default()
            } else if piece.starts_with(|first: char| first.is_ascii_digit()) {
                piece.split_at(1)
            } else {
                let end =
                    piece.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
                piece.split_at(end.unwrap_or(piece.len()))
            };
            // An additional variable takes precedence over a built-in one of the same name.
            let position = variables.iter().position(|known| known.as_ref() == name);
            let part = position
                .map(|position| Part::Capture(CAPTURE_GROUPS + position))
                .or_else(|| variable(name));
            parts.push(part.ok_or("has a variable that is not supported")?);
            parts.push(Part::Text(rest.into()));
        }
        parts.retain(|part| !matches!(part, Part::Text(text) if text.is_empty()));
        Ok(Self(parts.into()))
    }

    pub(crate) fn has_path(&self) -> bool {
        self.0.contains(&Part::Path)
    }

    /// How many bytes of the request an expansion scans.
    pub(crate) fn scanned_bytes(&self, request: &Variables<'_>) -> usize {
        let bytes = |part: &Part| match part {
            Part::Argument(_) => request.target().len(),
            Part::Cookie(_) => request
                .head
                .headers
                .get_all(header::COOKIE)
                .iter()
                .map(|line| line.len())
                .sum(),
            _ => 0,
        };
        self.0.iter().map(bytes).sum()
    }

    /// Substitutes the variables, or returns `None` if the result is too long. `captures` holds the
    /// capture groups of a regular expression, starting with `$0`, and then the values of any
    /// additional variables.
    pub fn expand(&self, request: &Variables<'_>, captures: &[String]) -> Option<String> {
        let (head, mut text) = (request.head, String::new());
        let query = head.uri.query().unwrap_or_default();
        for part in &self.0 {
            let value: Cow<'_, str> = match part {
                Part::Text(literal) => (&**literal).into(),
                Part::Capture(number) => captures.get(*number).map_or("", String::as_str).into(),
                Part::Host => request.host.into(),
                Part::HostAndPort => request.authority.into(),
                Part::Port => request
                    .port()
                    .unwrap_or(if request.is_tls { 443 } else { 80 })
                    .to_string()
                    .into(),
                Part::Scheme => request.scheme().into(),
                Part::Method => head.method.as_str().into(),
                Part::Target => request.target().into(),
                Part::EscapedTarget => {
                    utf8_percent_encode(request.target(), ESCAPED_IN_URL_COMPONENT).into()
                }
                Part::Path => head.uri.path().into(),
                Part::Query => query.into(),
                Part::QuestionMark => if query.is_empty() { "" } else { "?" }.into(),
                Part::Client => request.client.to_string().into(),
                Part::Header(name) => request.joined(name).into(),
                Part::Cookie(name) => request.cookie(name).unwrap_or_default().into(),
                Part::Argument(name) => value_of(name, query.split('&')).unwrap_or_default().into(),
            };
            if text.len() + value.len() > MAX_EXPANDED_BYTES {
                return None;
            }
            text.push_str(&value);
        }
        Some(text)
    }
}

/// Looks up a built-in nginx variable, or a capture group if `name` is a number.
fn variable(name: &str) -> Option<Part> {
    Some(match name {
        "host" | "server_name" => Part::Host,
        "http_host" | "best_http_host" => Part::HostAndPort,
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "server_port" | "pass_port" => Part::Port,
        "request_method" => Part::Method,
        "request_uri" => Part::Target,
        "escaped_request_uri" => Part::EscapedTarget,
        "uri" => Part::Path,
        "args" | "query_string" => Part::Query,
        "is_args" => Part::QuestionMark,
        "remote_addr" | "binary_remote_addr" | "proxy_add_x_forwarded_for" => Part::Client,
        _ => match name.split_once('_') {
            Some(("http", name)) => Part::Header(name.replace('_', "-").parse().ok()?),
            Some(("cookie", name)) => Part::Cookie(name.into()),
            Some(("arg", name)) => Part::Argument(name.into()),
            _ => Part::Capture(name.parse().ok()?),
        },
    })
}

fn value_of<'a>(name: &str, pairs: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
    pairs.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

impl<'a> Variables<'a> {
    pub fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.authority.rsplit_once(':')?.1.parse().ok()
    }

    /// Joins all values of a repeated header, so that a condition sees every value that the backend
    /// will get.
    fn joined(&self, name: &HeaderName) -> String {
        let lines = self
            .head
            .headers
            .get_all(name)
            .iter()
            .map(|line| String::from_utf8_lossy(line.as_bytes()));
        Vec::from_iter(lines).join(if name == header::COOKIE { "; " } else { ", " })
    }

    /// The path and the query.
    pub fn target(&self) -> &'a str {
        self.head
            .uri
            .path_and_query()
            .map_or("/", |target| target.as_str())
    }

    pub fn header(&self, name: &HeaderName) -> Option<&'a str> {
        str::from_utf8(self.head.headers.get(name)?.as_bytes()).ok()
    }

    pub fn cookie(&self, name: &str) -> Option<&'a str> {
        let lines = self.head.headers.get_all(header::COOKIE).iter();
        let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        value_of(name, pairs.filter_map(|pair| str::from_utf8(pair).ok()))
    }
}

#[cfg(test)]
impl<'a> Variables<'a> {
    pub(crate) fn of(head: &'a Parts) -> Self {
        Self {
            head,
            host: "a.test",
            authority: "a.test:8443",
            client: [192, 0, 2, 1].into(),
            is_tls: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_expanded_within_limits() {
        let request = http::Request::post("/a%20b?c=d&e").header("cookie", "x=1; id=7");
        let request = request
            .header("x-tenant", "t")
            .header("long", "l".repeat(40_000));
        let head = request.body(()).unwrap().into_parts().0;
        for (text, expected) in [
            (
                "$scheme://$http_host$request_uri",
                "https://a.test:8443/a%20b?c=d&e",
            ),
            (
                "$host/?rd=$escaped_request_uri",
                "a.test/?rd=%2Fa%2520b%3Fc%3Dd%26e",
            ),
            ("${request_method}x $uri$is_args$args", "POSTx /a%20b?c=d&e"),
            (
                "$cookie_id $arg_c $http_x_tenant $remote_addr$http_absent",
                "7 d t 192.0.2.1",
            ),
            // `$10` is the group `$1` followed by a zero, and the missing group `$2` is empty.
            ("/$10$2", "/one0"),
            ("$http_long$http_long", "too long"),
            ("$ssl_client_cert", "not supported"),
            ("${host", "not supported"),
            ("a\r\nb", "control character"),
            (&"$1".repeat(17), "16 variables"),
        ] {
            let captures = ["all".to_owned(), "one".to_owned()];
            match Template::parse(text)
                .map(|template| template.expand(&Variables::of(&head), &captures))
            {
                Ok(found) => assert_eq!(found.as_deref().unwrap_or("too long"), expected),
                Err(why) => assert!(why.contains(expected), "{text}: {why}"),
            }
        }
    }
}
