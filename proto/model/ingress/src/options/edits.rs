//! The header edits that annotations apply to a request and its response. No edit changes how a
//! message is framed (its length or transfer encoding).

use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::options::path_pattern::Refusal;
use crate::options::template::Template;

/// The size limit of one request's edits, in bytes.
const MAX_SIZE: usize = 64 << 10;
const MAX_EDITS: usize = 128;
/// The length limit of a replacement, which is copied into each cookie of a response.
const MAX_REPLACEMENT: usize = 1024;
/// Headers that an annotation cannot name for editing, because they frame or route a message.
const RESERVED: &[&str] = &[
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-caravel-hop",
];

/// One header edit. `T` is a template until it is expanded for a request, and then a header value.
/// Setting an empty value removes the header, and adding one does nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Edit<T> {
    /// Sets a request header.
    Request(HeaderName, T),
    /// Removes a header from the backend's response, before the other edits.
    Hide(HeaderName),
    /// Replaces the first text with the second in a [`Field`] of the response.
    Replace(Field, T, T),
    /// Adds a response header. The flag is nginx's `always`: error responses get it too.
    Add(HeaderName, T, bool),
    /// Sets a response header.
    Set(HeaderName, T),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    /// The `Location` header, and the URL in `Refresh`.
    Location,
    CookiePath,
    CookieDomain,
}

#[derive(Clone, Debug, Default)]
pub struct Edits(Vec<Edit<HeaderValue>>);

/// Parses the name of a header that an annotation may set.
pub(crate) fn header_name(text: &str) -> Result<HeaderName, &'static str> {
    let name: HeaderName = text.parse().map_err(|_| "has an invalid header name")?;
    if RESERVED.contains(&name.as_str()) {
        return Err("names a header that the proxy sets itself");
    }
    Ok(name)
}

impl Edit<Template> {
    /// Parses a `Replace` edit. In nginx, a leading `~` marks a regular expression.
    pub fn replacing(
        field: Field,
        from: &str,
        to: &str,
        variables: &[impl AsRef<str>],
    ) -> Result<Self, &'static str> {
        if from.starts_with('~') {
            return Err("is a regular expression, which is not supported here");
        }
        let [from, to] = [from, to].map(|text| Template::with_variables(text, variables));
        Ok(Self::Replace(field, from?, to?))
    }
}

impl Edits {
    /// Turns templates into header values for one request. `substitute` fills in the variables.
    pub(crate) fn expand(
        given: &[Edit<Template>],
        mut substitute: impl FnMut(&Template) -> Result<String, Refusal>,
    ) -> Result<Self, Refusal> {
        let mut value = |template| {
            HeaderValue::from_str(&substitute(template)?).map_err(|_| Refusal::LineBreak)
        };
        let edits = given.iter().map(|edit| {
            Ok(match edit {
                Edit::Request(name, text) => Edit::Request(name.clone(), value(text)?),
                Edit::Hide(name) => Edit::Hide(name.clone()),
                Edit::Replace(field, from, to) => Edit::Replace(*field, value(from)?, value(to)?),
                Edit::Add(name, text, is_always) => {
                    Edit::Add(name.clone(), value(text)?, *is_always)
                }
                Edit::Set(name, text) => Edit::Set(name.clone(), value(text)?),
            })
        });
        edits.collect::<Result<_, _>>().map(Self)
    }

    /// Appends the edits of an inner block of an nginx snippet. As in nginx, a block with
    /// `add_header` inherits no outer `add_header`.
    pub(crate) fn append_inner(&mut self, inner: Self) -> Result<(), Refusal> {
        if inner.0.iter().any(|edit| matches!(edit, Edit::Add(..))) {
            self.0.retain(|edit| !matches!(edit, Edit::Add(..)));
        }
        self.0.extend(inner.0);
        if self.0.len() > MAX_EDITS || self.size() > MAX_SIZE {
            return Err(Refusal::TooCostly);
        }
        Ok(())
    }

    /// Inserts an edit first, so that any other edit of that header overrides it.
    pub(crate) fn prepend(&mut self, edit: Edit<HeaderValue>) {
        self.0.insert(0, edit);
    }

    /// Keeps only the edits that apply to a response that the proxy generates itself.
    pub(crate) fn keep_for_own_response(&mut self) {
        self.0
            .retain(|edit| matches!(edit, Edit::Add(..) | Edit::Set(..)));
    }

    /// The memory that the edits use, in bytes.
    pub fn size(&self) -> usize {
        let text_bytes = |edit: &Edit<HeaderValue>| match edit {
            Edit::Request(name, value) | Edit::Add(name, value, _) | Edit::Set(name, value) => {
                name.as_str().len() + value.len()
            }
            Edit::Hide(name) => name.as_str().len(),
            Edit::Replace(_, from, to) => from.len() + to.len(),
        };
        self.0
            .iter()
            .map(|edit| size_of_val(edit) + text_bytes(edit))
            .sum()
    }

    /// Applies the edits to a request's headers. Although `Host` is in `RESERVED`, `upstream-vhost`
    /// and nginx snippets may set it in a request. Such an edit is skipped unless its value is a
    /// valid authority without user information.
    pub fn request(&self, headers: &mut HeaderMap) {
        for edit in &self.0 {
            let Edit::Request(name, value) = edit else {
                continue;
            };
            let is_invalid_host = name == header::HOST
                && (value.as_bytes().contains(&b'@')
                    || Authority::try_from(value.as_bytes()).is_err());
            if is_invalid_host {
                continue;
            }
            remove_underscore_variants(headers, name);
            set(headers, name, value);
        }
    }

    /// Applies the edits to a response's headers in three passes: `Hide`, then `Replace`, and then
    /// `Add` and `Set` in their given order.
    pub fn response(&self, status: StatusCode, headers: &mut HeaderMap) {
        for edit in &self.0 {
            if let Edit::Hide(name) = edit {
                headers.remove(name);
            }
        }
        if self.0.iter().any(|edit| matches!(edit, Edit::Replace(..))) {
            for (name, value) in headers.iter_mut() {
                if let Some(new) = self.replace_in_header(name, value) {
                    *value = new;
                }
            }
        }
        // nginx applies `add_header` without `always` only to these statuses.
        let is_success = matches!(
            status.as_u16(),
            200 | 201 | 204 | 206 | 301..=304 | 307 | 308
        );
        for edit in &self.0 {
            match edit {
                Edit::Add(name, value, is_always) if is_success || *is_always => {
                    add(headers, name, value)
                }
                Edit::Set(name, value) => set(headers, name, value),
                _ => {}
            }
        }
    }

    /// Applies the `Replace` edits to one response header, and returns its new value if they apply.
    ///
    /// `Location` is treated as a whole. `Refresh` and `Set-Cookie` have attributes after their
    /// first part, which are treated one by one. For example, replacing the cookie path `/app/`
    /// with `/` turns `id=1; Path=/app/x` into `id=1; Path=/x`.
    fn replace_in_header(&self, name: &HeaderName, value: &HeaderValue) -> Option<HeaderValue> {
        let text = str::from_utf8(value.as_bytes()).ok()?;
        let attributes: &[_] = match name.as_str() {
            "location" => return self.replace(Field::Location, text)?.try_into().ok(),
            "refresh" => &[("url", Field::Location)],
            "set-cookie" => &[("path", Field::CookiePath), ("domain", Field::CookieDomain)],
            _ => return None,
        };
        let mut parts = Vec::from_iter(text.split(';').map(String::from));
        for (attribute, field) in attributes {
            let is_named = |part: &&mut String| {
                part.split_once('=')
                    .is_some_and(|(key, _)| key.trim().eq_ignore_ascii_case(attribute))
            };
            // Skip the first part, such as `id=1`, because a cookie may itself be named `path`.
            if let Some(part) = parts.iter_mut().skip(1).find(is_named)
                && let Some((key, old)) = part.split_once('=')
                && let Some(new) = self.replace(*field, old.trim())
            {
                *part = format!("{key}={new}");
            }
        }
        parts.join(";").try_into().ok()
    }

    /// Applies the first `Replace` edit that matches. A domain must match as a whole, ignoring case
    /// and leading dots. In a URL or a path, a prefix is replaced.
    fn replace(&self, wanted: Field, old: &str) -> Option<String> {
        self.0.iter().find_map(|edit| match edit {
            Edit::Replace(field, from, to) if *field == wanted && to.len() <= MAX_REPLACEMENT => {
                let from = from.to_str().ok()?;
                let to = to.to_str().ok()?;
                if wanted == Field::CookieDomain {
                    let [from, old] = [from, old].map(|domain| domain.trim_start_matches('.'));
                    from.eq_ignore_ascii_case(old).then(|| to.to_owned())
                } else {
                    let rest = old.strip_prefix(from)?;
                    Some([to, rest].concat())
                }
            }
            _ => None,
        })
    }
}

/// Removes the headers that spell `name` with underscores. CGI and similar interfaces would read a
/// client's `X_User` as the `X-User` that an edit sets.
fn remove_underscore_variants(headers: &mut HeaderMap, name: &HeaderName) {
    let name_words = || name.as_str().split(['_', '-']);
    let is_variant = |other: &&HeaderName| {
        other.as_str().contains('_') && other.as_str().split(['_', '-']).eq(name_words())
    };
    let variants = Vec::from_iter(headers.keys().filter(is_variant).cloned());
    for variant in variants {
        headers.remove(variant);
    }
}

fn add(headers: &mut HeaderMap, name: &HeaderName, value: &HeaderValue) {
    if value.is_empty() {
        return;
    }
    if name == header::CONTENT_TYPE {
        // A response has only one `Content-Type`, so adding that header replaces it.
        headers.insert(name, value.clone());
    } else {
        headers.append(name, value.clone());
    }
}

fn set(headers: &mut HeaderMap, name: &HeaderName, value: &HeaderValue) {
    if value.is_empty() {
        headers.remove(name);
    } else {
        headers.insert(name, value.clone());
    }
}
