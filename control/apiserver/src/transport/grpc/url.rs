//! The server handles a gRPC call by making the equivalent HTTP request. This file builds that
//! request's URL. Each field of the gRPC request is escaped into exactly one path segment or
//! parameter, so a field's value can never select another resource or verb.

use super::status::invalid;
use caravel_api::field::abbreviated;
use caravel_rpc::cluster::v1::Resource;
use tonic::Status;

/// The longest URL that an HTTP request can have. Longer input is refused before it is escaped.
const MAX_URL: usize = 64 << 10;
/// These words after `namespaces/NAME/` select a subresource of that Namespace. Any other word
/// selects a resource in that namespace.
const NAMESPACE_SUBRESOURCES: [&str; 2] = ["status", "finalize"];

/// A path and a query.
#[derive(Debug)]
pub(super) struct Url {
    text: String,
    has_query: bool,
}

impl Url {
    pub(super) fn fixed(path: &'static str) -> Self {
        Self {
            text: path.to_owned(),
            has_query: false,
        }
    }

    pub(super) fn collection(resource: Option<&Resource>, namespace: &str) -> Result<Self, Status> {
        let resource = resource.ok_or_else(|| invalid("resource", "required"))?;
        let plural = resource.resource.as_str();
        let is_reserved = if namespace.is_empty() {
            // In a path without a namespace, these words would be parsed as verbs.
            matches!(plural, "watch" | "proxy")
        } else {
            NAMESPACE_SUBRESOURCES.contains(&plural)
        };
        if is_reserved {
            let problem = format!("{plural:?} is not a resource");
            return Err(invalid("resource.resource", problem));
        }
        let mut url = match resource.group.as_str() {
            "" => Self::fixed("/api"),
            group => Self::fixed("/apis").segment("resource.group", group)?,
        };
        url = url.segment("resource.version", &resource.version)?;
        if !namespace.is_empty() {
            url.text.push_str("/namespaces");
            url = url.segment("namespace", namespace)?;
        }
        url.segment("resource.resource", plural)
    }

    /// The URL of one object, or of a subresource that takes and returns JSON.
    pub(super) fn object(
        resource: Option<&Resource>,
        namespace: &str,
        name: &str,
        subresource: &str,
    ) -> Result<Self, Status> {
        let url = Self::collection(resource, namespace)?.segment("name", name)?;
        let is_namespace = namespace.is_empty()
            && resource.is_some_and(|resource| resource.resource == "namespaces");
        let problem = match subresource {
            "" => return Ok(url),
            "log" => "call StreamPodLogs for a log",
            "exec" => "call Exec to run a command",
            "attach" | "portforward" | "proxy" => "this subresource is served only over HTTP",
            other if is_namespace && !NAMESPACE_SUBRESOURCES.contains(&other) => {
                "namespaces have only the subresources status and finalize"
            }
            other => return url.segment("subresource", other),
        };
        Err(invalid("subresource", problem))
    }

    /// Appends `text` to the path as one segment. `field` names the gRPC field in error messages.
    pub(super) fn segment(mut self, field: &str, text: &str) -> Result<Self, Status> {
        if text.is_empty() {
            return Err(invalid(field, "required"));
        }
        if text == "." || text == ".." || text.contains(['/', '%']) {
            let problem = format!("{:?} cannot be part of a path", abbreviated(text));
            return Err(invalid(field, problem));
        }
        self.text.push('/');
        self.push_escaped(field, text)?;
        Ok(self)
    }

    /// Appends the parameters whose value is not empty.
    pub(super) fn query(mut self, parameters: &[(&str, &str)]) -> Result<Self, Status> {
        for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
            self = self.parameter(name, value)?;
        }
        Ok(self)
    }

    pub(super) fn parameter(mut self, name: &str, value: &str) -> Result<Self, Status> {
        self.text.push(if self.has_query { '&' } else { '?' });
        self.has_query = true;
        self.text.push_str(name);
        self.text.push('=');
        self.push_escaped(name, value)?;
        Ok(self)
    }

    fn push_escaped(&mut self, field: &str, text: &str) -> Result<(), Status> {
        const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
        if self.text.len() + text.len() > MAX_URL {
            let problem = format!("the request's names and options exceed {MAX_URL} bytes");
            return Err(invalid(field, problem));
        }
        for byte in text.bytes() {
            if byte.is_ascii_alphanumeric() || b"-._~:@$!*".contains(&byte) {
                self.text.push(char::from(byte));
            } else {
                let digit = |value: u8| char::from(DIGITS[usize::from(value)]);
                self.text.extend(['%', digit(byte >> 4), digit(byte & 15)]);
            }
        }
        Ok(())
    }

    pub(super) fn into_string(self) -> String {
        self.text
    }
}

pub(super) fn resource(group: &str, version: &str, resource: &str) -> Resource {
    Resource {
        group: group.into(),
        version: version.into(),
        resource: resource.into(),
    }
}

/// The value of a boolean parameter. It is empty for false, so [`Url::query`] omits it.
pub(super) fn flag(is_set: bool) -> &'static str {
    if is_set { "true" } else { "" }
}

/// The value of a numeric parameter, which is empty for 0.
pub(super) fn number(value: u32) -> String {
    match value {
        0 => String::new(),
        value => value.to_string(),
    }
}

pub(super) fn dry_run(is_set: bool) -> (&'static str, &'static str) {
    ("dryRun", if is_set { "All" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::info::RequestInfo;
    use crate::request::query::Query;
    use caravel_api::Catalog;
    use http::{Method, Uri};

    const WORDS: [&str; 16] = [
        "",
        "pods",
        "namespaces",
        "status",
        "finalize",
        "watch",
        "proxy",
        "exec",
        "..",
        "a/b",
        "%2e",
        "a?watch=1",
        "a#b",
        "a b+ü",
        "system:a",
        "a&dryRun=All",
    ];

    /// Tries every combination of `WORDS` as resource, namespace, name and subresource. Each must
    /// either be refused, or give a URL from which the server's own parser reads the same fields.
    #[test]
    fn no_text_selects_another_path_or_parameter() {
        let catalog = Catalog::built_in();
        let mut accepted = 0;
        for number in 0..WORDS.len().pow(4) {
            // Each of the four digits of `number`, in base `WORDS.len()`, selects one word.
            let [plural, namespace, name, subresource] = [0, 1, 2, 3]
                .map(|position| WORDS[number / WORDS.len().pow(position) % WORDS.len()]);
            let resource = resource("", "v1", plural);
            let (url, verb) = if name.is_empty() && subresource.is_empty() {
                (Url::collection(Some(&resource), namespace), "list")
            } else {
                let url = Url::object(Some(&resource), namespace, name, subresource);
                (url, "get")
            };
            let Ok(url) = url else { continue };
            accepted += 1;
            let url = url.parameter("labelSelector", plural).unwrap();
            let uri: Uri = url.into_string().parse().unwrap();
            let query = Query::parse(uri.query());
            assert_eq!(query.get("labelSelector"), Some(plural));
            let info = RequestInfo::parse(&Method::GET, uri.path(), &query, &catalog);
            // A Namespace is authorized as if it were inside itself.
            let scope = match (plural, namespace) {
                ("namespaces", "") => name,
                _ => namespace,
            };
            assert_eq!(
                [&*info.verb, &*info.resource, &*info.namespace],
                [verb, plural, scope],
                "{uri}"
            );
            assert_eq!(
                [&*info.name, &*info.subresource, &*info.rest],
                [name, subresource, ""],
                "{uri}"
            );
            assert!(!["exec", "proxy"].contains(&subresource));
        }
        assert!(accepted > 10_000, "{accepted}");
    }
}
