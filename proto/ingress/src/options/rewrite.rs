//! `rewrite-target`: the path that a backend gets, with the groups of the rule's regular expression.

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::given::{Given, Parsed};
use crate::template::{Template, Variables};

/// Groups are decoded, and must not turn into a query or be decoded twice.
#[rustfmt::skip] // a list
const PATH: &AsciiSet = &CONTROLS
    .add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');
const QUERY: &AsciiSet = &PATH.add(b'&').add(b'+').add(b';');

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    pub(crate) text: Box<str>,
    path: Template,
    query: Option<Template>,
    forwarded_prefix: Option<Template>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Rewritten {
    /// A path with its query, and the value of `X-Forwarded-Prefix`.
    Target(String, Option<String>),
    Redirect(String),
}

pub(crate) fn escaped_in_path(groups: &[&[u8]]) -> Vec<String> {
    escaped(groups, PATH)
}

fn escaped(groups: &[&[u8]], set: &'static AsciiSet) -> Vec<String> {
    Vec::from_iter(
        groups
            .iter()
            .map(|group| percent_encode(group, set).to_string()),
    )
}

impl Rewrite {
    pub(super) fn read(given: &mut Given<'_>) -> Option<Self> {
        let Some(mut rewrite) = given.read("rewrite-target", Self::parse) else {
            given.orphans(&["x-forwarded-prefix"], "needs rewrite-target");
            return None;
        };
        rewrite.forwarded_prefix = given.read("x-forwarded-prefix", Template::parse);
        Some(rewrite)
    }

    fn parse(text: &str) -> Parsed<Self> {
        if text.contains([' ', '"', '<', '>']) {
            return Err("is not a path or a URL");
        }
        let (path, query) = text
            .split_once('?')
            .map_or((text, None), |(path, query)| (path, Some(query)));
        Ok(Self {
            text: text.into(),
            path: Template::parse(path)?,
            query: query
                .map(|it| Template::parse(it.trim_end_matches('?')))
                .transpose()?,
            forwarded_prefix: None,
        })
    }

    /// As nginx's `rewrite`: the request's query follows the target's own, unless the target ends in `?`. `None` if it is too long.
    pub(crate) fn apply(&self, request: &Variables<'_>, groups: &[&[u8]]) -> Option<Rewritten> {
        let in_path = escaped_in_path(groups);
        let mut target = self.path.expand(request, &in_path)?;
        let own = match &self.query {
            Some(query) => query.expand(request, &escaped(groups, QUERY))?,
            None => String::new(),
        };
        let kept = request
            .head
            .uri
            .query()
            .filter(|_| !self.text.ends_with('?'));
        let queries = [&own, kept.unwrap_or_default()]
            .into_iter()
            .filter(|it| !it.is_empty());
        for (separator, query) in ["?", "&"].into_iter().zip(queries) {
            target.extend([separator, query]);
        }
        if ["http://", "https://", "$scheme"]
            .iter()
            .any(|start| self.text.starts_with(start))
        {
            return Some(Rewritten::Redirect(target));
        }
        if !target.starts_with('/') {
            target.insert(0, '/');
        }
        let prefix = self.forwarded_prefix.as_ref();
        Some(Rewritten::Target(
            target,
            prefix.and_then(|it| it.expand(request, &in_path)),
        ))
    }
}
