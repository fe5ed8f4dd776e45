//! One compiled match of an HTTPRoute or GRPCRoute rule. It checks the method, the headers, the
//! query and a regular expression on the path. Exact paths and prefixes are not checked here,
//! because the routing table looks them up. Matching is charged in *steps* to the request's
//! [`CpuBudget`].
//!
//! A *closed* route is a route that was not accepted. Only its rules that block requests are kept.
//! Its regular expressions may be invalid or too costly, so they are not compiled. Each expression
//! is replaced by its literal prefix, which blocks at least the same requests: `/admin/(?!public)`
//! becomes `/admin/`.

use http::{HeaderMap, HeaderName};
use std::borrow::Cow;

use crate::config::{Match, Parameter, Path};
use crate::filters::BadHeaderName;
use crate::path::normal;
use crate::pattern::{CpuBudget, Pattern, PatternError, TooCostly, literal_start, respelled};

/// The fixed cost of trying a match, in steps. The bytes that the match reads cost extra.
const BASE_STEPS: usize = 32;

#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub method: &'a str,
    /// The path, [normalized](normal) so that each character has only one percent-encoding.
    pub path: &'a str,
    pub query: &'a str,
    pub headers: &'a HeaderMap,
}

#[derive(Debug)]
pub(crate) struct Matcher {
    method: Option<String>,
    conditions: Vec<(Subject, Expected)>,
}

#[derive(Debug)]
enum Subject {
    Path,
    Header(HeaderName),
    Query(String),
}

#[derive(Debug)]
enum Expected {
    Exact(String),
    Regex(Pattern),
    /// A literal prefix, compared ignoring case. It replaces a regular expression in a closed
    /// route.
    Prefix(String),
}

/// Why a match of a route is invalid.
#[derive(Debug, thiserror::Error)]
pub enum MatchError {
    #[error(transparent)]
    HeaderName(#[from] BadHeaderName),
    #[error(transparent)]
    Pattern(#[from] PatternError),
}

impl Matcher {
    pub fn new(given: &Match, is_closed: bool) -> Result<Self, MatchError> {
        let literal_prefix = |expression: &str| {
            literal_start(
                expression
                    .trim_start_matches("(?i)")
                    .trim_start_matches('^'),
            )
            .to_owned()
        };
        let compile = |parameter: &Parameter| {
            if parameter.is_regex && is_closed {
                Ok(Expected::Prefix(literal_prefix(&parameter.value)))
            } else if parameter.is_regex {
                Pattern::new(&parameter.value).map(Expected::Regex)
            } else {
                Ok(Expected::Exact(parameter.value.clone()))
            }
        };
        let mut conditions = Vec::new();
        for header in &given.headers {
            let subject = match header.name.as_str() {
                ":path" => Subject::Path,
                name => Subject::Header(crate::filters::header_name(name)?),
            };
            conditions.push((subject, compile(header)?));
        }
        for parameter in &given.query {
            conditions.push((Subject::Query(parameter.name.clone()), compile(parameter)?));
        }
        if let Path::Regex(expression) = &given.path {
            let expected = if is_closed {
                Expected::Prefix(normal(&literal_prefix(expression)).into())
            } else {
                // The expression is matched against the normalized path, so the expression's
                // percent escapes and non-ASCII characters are normalized too.
                let normalized = respelled(expression, |text| normal(text).as_bytes().into());
                // If the result does not compile, try the original, so that the error quotes the
                // user's own text.
                Expected::Regex(Pattern::new(&normalized).or_else(|_| Pattern::new(expression))?)
            };
            conditions.push((Subject::Path, expected));
        }
        let method = given.method.clone();
        Ok(Self { method, conditions })
    }

    pub fn is_unconditional(&self) -> bool {
        self.method.is_none() && self.conditions.is_empty()
    }

    pub fn matches(
        &self,
        request: Request<'_>,
        cpu_budget: &mut CpuBudget,
    ) -> Result<bool, TooCostly> {
        cpu_budget.spend(BASE_STEPS)?;
        if self
            .method
            .as_ref()
            .is_some_and(|method| method != request.method)
        {
            return Ok(false);
        }
        for (subject, expected) in &self.conditions {
            let is_met = match (subject.read(request, cpu_budget)?, expected) {
                (None, _) => false,
                (Some(value), Expected::Prefix(text)) => value
                    .get(..text.len())
                    .is_some_and(|start| start.eq_ignore_ascii_case(text.as_bytes())),
                (Some(value), Expected::Exact(text)) => *value == *text.as_bytes(),
                (Some(value), Expected::Regex(pattern)) => pattern.matches(&value, cpu_budget)?,
            };
            if !is_met {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Subject {
    /// Reads the value from the request. The values of a repeated header are joined by commas. If a
    /// query parameter is repeated, its first value is used.
    fn read<'a>(
        &self,
        request: Request<'a>,
        cpu_budget: &mut CpuBudget,
    ) -> Result<Option<Cow<'a, [u8]>>, TooCostly> {
        // A value that can be borrowed is returned at once. Other results are charged below.
        let value = match self {
            Self::Path => return Ok(Some(request.path.as_bytes().into())),
            Self::Header(name) => {
                let values = request.headers.get_all(name).iter();
                let values = Vec::from_iter(values.map(|value| value.as_bytes()));
                match values[..] {
                    [] => None,
                    [one] => return Ok(Some(one.into())),
                    _ => Some(values.join(&b',')),
                }
            }
            Self::Query(name) => {
                cpu_budget.spend(request.query.len())?;
                let mut pairs = form_urlencoded::parse(request.query.as_bytes());
                let first = pairs.find(|(key, _)| key == name);
                first.map(|(_, value)| value.into_owned().into_bytes())
            }
        };
        cpu_budget.spend(BASE_STEPS + value.as_ref().map_or(0, Vec::len))?;
        Ok(value.map(Cow::Owned))
    }
}
