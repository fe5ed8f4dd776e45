//! A path that ingress-nginx treats as a regular expression. It matches from the start of the
//! decoded path, ignoring case.
//!
//! If the expression does not compile and its Ingress restricts access, the pattern is *closed*: it
//! refuses every request that starts with its literal prefix. Otherwise a less specific rule would
//! serve those requests without the restriction.

use caravel_gateway::path::{decoded, normal};
use caravel_gateway::pattern::{
    CpuBudget, Search, SearchError, TooCostly, is_literal, literal_start, respelled,
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PathPattern {
    pub text: Box<str>,
    /// Whether the rule's `pathType` is `Exact`. A canary Ingress applies to this rule only if its
    /// own rule has the same value.
    pub is_exact: bool,
    matcher: Matcher,
    /// `text` and [`PathPattern::segments`], both with canonical percent-encoding. It is `None` if
    /// `text` is already canonical.
    normal: Option<Box<[String; 2]>>,
}

#[derive(Debug, PartialEq, Eq)]
enum Matcher {
    Literal,
    Regex(Box<Search>),
    /// The expression did not compile, so the requests that it might have matched are refused.
    Closed,
}

/// Why a request that a rule may match is refused, instead of falling through to a wider rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    TooCostly,
    /// The request's path, or another matched value, has a line break. Backends disagree on how `.`
    /// and `$` treat one.
    LineBreak,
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
        let matcher = if is_literal(text) {
            Matcher::Literal
        } else {
            // The expression is matched against decoded paths, so decode its percent escapes.
            let for_decoded = respelled(text, |piece| decoded(piece).into());
            Matcher::Regex(
                Search::new(&format!("(?i)^{for_decoded}"))
                    .map_err(SearchError::message)?
                    .into(),
            )
        };
        Ok(Self {
            matcher,
            ..Self::closed(text, is_exact)
        })
    }

    pub fn closed(text: &str, is_exact: bool) -> Self {
        let forms = || Box::new([text, segments(text)].map(|text| normal(text).into_owned()));
        Self {
            text: text.into(),
            is_exact,
            matcher: Matcher::Closed,
            normal: (normal(text) != text).then(forms),
        }
    }

    /// Matches a decoded path, and returns the capture groups, starting with `$0`.
    pub fn captures<'a>(
        &self,
        path: &'a [u8],
        cpu_budget: &mut CpuBudget,
    ) -> Result<Option<Vec<&'a [u8]>>, Refusal> {
        match &self.matcher {
            Matcher::Literal => Ok(starts_with(path, &self.text).then(Vec::new)),
            Matcher::Closed if starts_with(path, literal_start(&self.text)) => Err(Refusal::Closed),
            Matcher::Closed => Ok(None),
            Matcher::Regex(_) if path.contains(&b'\n') => Err(Refusal::LineBreak),
            Matcher::Regex(search) => search
                .captures(path, cpu_budget)
                .map_err(|_| Refusal::TooCostly),
        }
    }

    /// The text with canonical percent-encoding, for comparing it with other rules.
    pub fn normal_text(&self) -> &str {
        self.normal.as_ref().map_or(&*self.text, |forms| &forms[0])
    }

    /// The complete literal path segments at the start of the expression, without a trailing slash:
    /// `/api` for `/api/v[0-9]+`. In a conflict with another namespace's rule, the expression
    /// counts as this prefix.
    pub fn segments(&self) -> &str {
        self.normal
            .as_ref()
            .map_or_else(|| segments(&self.text), |forms| &forms[1])
    }
}

fn segments(text: &str) -> &str {
    let literal = literal_start(text);
    let rest = &text[literal.len()..];
    if rest.is_empty() || rest.starts_with("(/") || rest.starts_with("/?") || rest.starts_with('$')
    {
        literal.trim_end_matches('/')
    } else {
        literal.rsplit_once('/').map_or("", |(whole, _)| whole)
    }
}

/// Whether the decoded `path` starts with the percent-encoded `prefix`, ignoring case.
pub(crate) fn starts_with(path: &[u8], prefix: &str) -> bool {
    let prefix = decoded(prefix);
    let start = path.get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(&prefix))
}
