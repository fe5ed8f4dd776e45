//! A path that ingress-nginx treats as a regular expression. It matches from the start of the
//! decoded path, ignoring case.
//!
//! A broken expression must not let requests bypass its Ingress's access restrictions by falling
//! through to a wider rule. Such a pattern is *closed* instead: it refuses every request that
//! starts with its literal prefix.

use caravel_gateway::path::{decoded, normal};
use caravel_gateway::pattern::{
    CpuBudget, Search, SearchError, TooCostly, is_literal, literal_start, respelled,
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PathPattern {
    pub text: Box<str>,
    /// Whether the rule's `pathType` is `Exact`. It does not affect matching, but it counts when
    /// the rule is compared with other rules, such as those of a canary Ingress.
    pub is_exact: bool,
    matcher: Matcher,
    /// This is `None` if `text` is already normalized, which saves memory.
    normalized: Option<Box<Normalized>>,
}

/// A pattern with canonical percent-encoding and without repeated slashes.
#[derive(Debug, PartialEq, Eq)]
struct Normalized {
    text: String,
    /// The leading literal path segments, such as `/api` for `/api/v[0-9]+`.
    segments: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Matcher {
    /// The text has no special characters, so it is compared as a prefix.
    Literal,
    Regex(Box<Search>),
    /// The expression did not compile, so the requests that it might have matched are refused.
    Closed,
}

/// Why a request that a rule may match is refused, instead of falling through to a wider rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Matching would exceed the CPU budget.
    TooCostly,
    /// The request's path, or another matched value, has a line break. Backends disagree on how `.`
    /// and `$` treat one.
    LineBreak,
    /// The rule's expression did not compile.
    Closed,
}

impl From<TooCostly> for Refusal {
    fn from(_: TooCostly) -> Self {
        Self::TooCostly
    }
}

/// Whether the path has characters that are rare in literal paths.
pub(crate) fn looks_like_regex(path: &str) -> bool {
    path.contains(['\\', '^', '$', '|', '*', '+', '?', '(', '[', '{'])
}

impl PathPattern {
    pub fn new(text: &str, is_exact: bool) -> Result<Self, &'static str> {
        if is_literal(text) {
            return Ok(Self::with_matcher(text, is_exact, Matcher::Literal));
        }
        // The expression is matched against decoded paths, so decode its percent escapes.
        let expression = respelled(text, |escaped| decoded(escaped).into());
        let search = Search::new(&format!("(?i)^{expression}")).map_err(SearchError::message)?;
        let matcher = Matcher::Regex(search.into());
        Ok(Self::with_matcher(text, is_exact, matcher))
    }

    /// Creates the pattern for an expression that did not compile.
    pub fn closed(text: &str, is_exact: bool) -> Self {
        Self::with_matcher(text, is_exact, Matcher::Closed)
    }

    fn with_matcher(text: &str, is_exact: bool, matcher: Matcher) -> Self {
        let normal_text = normal(text);
        let normalized = if normal_text == text {
            None
        } else {
            Some(Box::new(Normalized {
                text: normal_text.into_owned(),
                segments: normal(literal_segments(text)).into_owned(),
            }))
        };
        Self {
            text: text.into(),
            is_exact,
            matcher,
            normalized,
        }
    }

    /// Matches a decoded path. Returns the capture groups, starting with `$0`, or `None` if the
    /// path does not match. A literal pattern has no groups.
    pub fn captures<'a>(
        &self,
        path: &'a [u8],
        cpu_budget: &mut CpuBudget,
    ) -> Result<Option<Vec<&'a [u8]>>, Refusal> {
        match &self.matcher {
            Matcher::Literal if starts_with(path, &self.text) => Ok(Some(Vec::new())),
            Matcher::Literal => Ok(None),
            Matcher::Closed if starts_with(path, literal_start(&self.text)) => Err(Refusal::Closed),
            Matcher::Closed => Ok(None),
            Matcher::Regex(_) if path.contains(&b'\n') => Err(Refusal::LineBreak),
            Matcher::Regex(search) => search
                .captures(path, cpu_budget)
                .map_err(|_| Refusal::TooCostly),
        }
    }

    /// The normalized text, for comparing it with other rules.
    pub fn normal_text(&self) -> &str {
        match &self.normalized {
            Some(normalized) => normalized.text.as_str(),
            None => &self.text,
        }
    }

    /// The normalized `literal_segments` of the expression. In a conflict with another namespace's
    /// rule, the expression counts as this prefix.
    pub fn segments(&self) -> &str {
        match &self.normalized {
            Some(normalized) => normalized.segments.as_str(),
            None => literal_segments(&self.text),
        }
    }
}

/// The complete literal path segments at the start of an expression, without a trailing slash:
/// `/api` for `/api/v[0-9]+`.
fn literal_segments(text: &str) -> &str {
    let literal = literal_start(text);
    let rest = &text[literal.len()..];
    // The literal part ends with a whole segment in `/api`, `/api(/|$)`, `/api/?` and `/api$`.
    let ends_segment = rest.is_empty()
        || rest.starts_with("(/")
        || rest.starts_with("/?")
        || rest.starts_with('$');
    if ends_segment {
        literal.trim_end_matches('/')
    } else {
        // Drop the incomplete last segment, such as `v` in `/api/v[0-9]+`.
        literal.rsplit_once('/').map_or("", |(whole, _)| whole)
    }
}

/// Whether the decoded `path` starts with the percent-encoded `prefix`, ignoring case.
pub(crate) fn starts_with(path: &[u8], prefix: &str) -> bool {
    let prefix = decoded(prefix);
    let start = path.get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(&prefix))
}
