//! Implements ingress-nginx's annotation `rewrite-target` and nginx's directive `rewrite`. Both
//! build the path that the backend gets from a template and the capture groups of a regular
//! expression.

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::options::template::{CAPTURE_GROUPS, Template, Variables};

/// The characters to escape in a captured group. Groups come from the decoded path, so without
/// escaping, a `?` would start a query, and the backend would decode a `%` a second time.
#[rustfmt::skip] // a list
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');
const ESCAPED_IN_QUERY: &AsciiSet = &ESCAPED_IN_PATH.add(b'&').add(b'+').add(b';');

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// The whole template, as it was written.
    pub(crate) text: Box<str>,
    path: Template,
    query: Option<Template>,
    pub(crate) forwarded_prefix: Option<Template>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Rewritten {
    /// A path with its query, and the value of `X-Forwarded-Prefix`.
    Target(String, Option<String>),
    Redirect(String),
}

pub(crate) fn escaped_in_path(groups: &[&[u8]]) -> Vec<String> {
    escaped(groups, ESCAPED_IN_PATH)
}

fn escaped(groups: &[&[u8]], set: &'static AsciiSet) -> Vec<String> {
    Vec::from_iter(
        groups
            .iter()
            .map(|group| percent_encode(group, set).to_string()),
    )
}

impl Rewrite {
    /// Parses a template. `variables` are the names of the variables that an nginx snippet defines.
    pub(crate) fn parse(text: &str, variables: &[String]) -> Result<Self, &'static str> {
        if text.contains([' ', '"', '<', '>']) || text.contains(char::is_control) {
            return Err("is not a path or a URL");
        }
        let (path, query) = text
            .split_once('?')
            .map_or((text, None), |(path, query)| (path, Some(query)));
        Ok(Self {
            text: text.into(),
            path: Template::with_variables(path, variables)?,
            query: query
                .map(|given| Template::with_variables(given.trim_end_matches('?'), variables))
                .transpose()?,
            forwarded_prefix: None,
        })
    }

    pub(crate) fn is_redirect(&self) -> bool {
        ["http://", "https://", "$scheme"]
            .iter()
            .any(|start| self.text.starts_with(start))
    }

    /// Builds the new target, or returns `None` if it is too long. As in nginx, the request's query
    /// is appended to the template's query, unless the template ends in `?`. `groups` are the
    /// capture groups, and `variables` are the values of the snippet's variables.
    ///
    /// ```text
    /// template     $1    query   result
    /// /new/$1      a b   q=1     /new/a%20b?q=1
    /// /new?p=$1    a&b   q=1     /new?p=a%26b&q=1
    /// /new/$1?     a     q=1     /new/a
    /// ```
    pub(crate) fn apply(
        &self,
        request: &Variables<'_>,
        groups: &[&[u8]],
        request_query: &str,
        variables: &[String],
    ) -> Option<Rewritten> {
        // A template expects the values of `$0` to `$9`, and then the variables.
        let values = |set: &'static AsciiSet| {
            let mut values = escaped(groups, set);
            if !variables.is_empty() {
                values.resize(CAPTURE_GROUPS, String::new());
                values.extend_from_slice(variables);
            }
            values
        };
        let in_path = values(ESCAPED_IN_PATH);
        let mut target = self.path.expand(request, &in_path)?;
        let template_query = match &self.query {
            Some(template) => template.expand(request, &values(ESCAPED_IN_QUERY))?,
            None => String::new(),
        };
        let mut separator = "?";
        if !template_query.is_empty() {
            target.extend([separator, template_query.as_str()]);
            separator = "&";
        }
        if !request_query.is_empty() && !self.text.ends_with('?') {
            target.extend([separator, request_query]);
        }
        if self.is_redirect() {
            return Some(Rewritten::Redirect(target));
        }
        if !target.starts_with('/') {
            target.insert(0, '/');
        }
        let prefix = self.forwarded_prefix.as_ref();
        Some(Rewritten::Target(
            target,
            prefix.and_then(|template| template.expand(request, &in_path)),
        ))
    }
}
