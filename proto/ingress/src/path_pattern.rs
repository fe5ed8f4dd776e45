//! A path that ingress-nginx reads as a regular expression: it matches from the start of the normalized path, in any case.

use caravel_gateway::pattern::{Search, Work};

const SPECIAL: &[char] = &['\\', '^', '$', '.', '|', '?', '*', '+', '(', ')', '[', '{'];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PathPattern {
    pub text: Box<str>,
    /// Its `pathType`, by which a canary names it.
    pub is_exact: bool,
    matcher: Matcher,
}

#[derive(Debug, PartialEq, Eq)]
enum Matcher {
    Literal,
    Regex(Box<Search>),
    /// It did not compile, and refuses what it may have been meant to guard.
    Closed,
}

/// Why a request that a rule may match is not served. It must not go on to a wider rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    TooCostly,
    /// `.` and `$` treat it differently in each backend.
    LineBreak,
    Closed,
}

pub(crate) fn is_literal(path: &str) -> bool {
    !path.contains(SPECIAL)
}

/// It has characters that are rare in literal paths.
pub(crate) fn looks_like_regex(path: &str) -> bool {
    path.contains(['\\', '^', '$', '|', '*', '+', '?', '(', '[', '{'])
}

impl PathPattern {
    pub fn new(text: &str, is_exact: bool) -> Result<Self, &'static str> {
        let matcher = if is_literal(text) {
            Matcher::Literal
        } else {
            Matcher::Regex(Search::new(&format!("(?i)^{text}"))?.into())
        };
        let text = text.into();
        Ok(Self {
            text,
            is_exact,
            matcher,
        })
    }

    pub fn closed(text: &str, is_exact: bool) -> Self {
        let (text, matcher) = (text.into(), Matcher::Closed);
        Self {
            text,
            is_exact,
            matcher,
        }
    }

    /// The groups of a match, from `$0`.
    pub fn captures<'a>(
        &self,
        path: &'a [u8],
        work: &mut Work,
    ) -> Result<Option<Vec<&'a [u8]>>, Refusal> {
        match &self.matcher {
            Matcher::Literal => Ok(starts_with(path, &self.text).then(Vec::new)),
            Matcher::Closed if starts_with(path, self.literal_start()) => Err(Refusal::Closed),
            Matcher::Closed => Ok(None),
            Matcher::Regex(_) if path.contains(&b'\n') => Err(Refusal::LineBreak),
            Matcher::Regex(search) => search.captures(path, work).map_err(|_| Refusal::TooCostly),
        }
    }

    /// What every match begins with.
    fn literal_start(&self) -> &str {
        let mut depth = 0;
        for byte in self.text.bytes() {
            match byte {
                b'(' => depth += 1,
                b')' => depth -= 1,
                b'|' if depth <= 0 => return "",
                _ => {}
            }
        }
        let end = self.text.find(SPECIAL).unwrap_or(self.text.len());
        let (literal, rest) = self.text.split_at(end);
        if rest.starts_with(['?', '*', '{']) {
            literal.strip_suffix(|_| true).unwrap_or_default()
        } else {
            literal
        }
    }

    /// The whole segments that it begins with, without the last slash. It competes with other namespaces as that prefix.
    pub fn segments(&self) -> &str {
        let literal = self.literal_start();
        let rest = &self.text[literal.len()..];
        if rest.is_empty()
            || rest.starts_with("(/")
            || rest.starts_with("/?")
            || rest.starts_with('$')
        {
            literal.trim_end_matches('/')
        } else {
            literal.rsplit_once('/').map_or("", |(whole, _)| whole)
        }
    }
}

pub(crate) fn starts_with(path: &[u8], prefix: &str) -> bool {
    let start = path.get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}
