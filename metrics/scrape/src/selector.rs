//! Series selectors, made of PromQL label matchers. As in Prometheus, a missing label counts as
//! empty.

use std::collections::HashSet;

use regex::{Regex, RegexBuilder};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Equal,
    NotEqual,
    Matches,
    NotMatches,
}

/// A regular expression is invalid, or would need too much memory.
#[derive(Clone, Debug, thiserror::Error)]
#[error("label {label}: {error}")]
pub struct BadMatcher {
    label: String,
    error: regex::Error,
}

/// A condition on one label. The series' name is the label `__name__`.
#[derive(Clone, Debug)]
pub struct Matcher {
    pub label: String,
    pub operator: Operator,
    pub value: String,
    pattern: Pattern,
}

#[derive(Clone, Debug)]
enum Pattern {
    /// A set of literal values. It is faster than a regular expression, and a query may name
    /// thousands of pods.
    Literals(HashSet<String>),
    Regex(Regex),
}

/// Returns the alternatives of an expression that is only a list of literals, such as `a|b\.c`.
fn literals(expression: &str) -> Option<HashSet<String>> {
    let plain = expression.replace("\\.", "");
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_|".contains(c);
    let literals = expression.split('|').map(|name| name.replace("\\.", "."));
    plain.chars().all(is_plain).then(|| literals.collect())
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        let key = |matcher: &Self| {
            (
                matcher.label.clone(),
                matcher.operator,
                matcher.value.clone(),
            )
        };
        key(self) == key(other)
    }
}

impl Matcher {
    /// # Errors
    /// The regular expression is invalid.
    pub fn new(label: &str, operator: Operator, value: &str) -> Result<Self, BadMatcher> {
        let is_exact = matches!(operator, Operator::Equal | Operator::NotEqual);
        let exact_values = if is_exact {
            Some(HashSet::from([value.to_owned()]))
        } else {
            literals(value)
        };
        let pattern = match exact_values {
            Some(literals) => Pattern::Literals(literals),
            // As in Prometheus, the expression is anchored, and a dot also matches a newline.
            None => {
                let regex = RegexBuilder::new(&format!("^(?s:{value})$"))
                    .size_limit(1 << 20)
                    .build();
                Pattern::Regex(regex.map_err(|error| BadMatcher {
                    label: label.to_owned(),
                    error,
                })?)
            }
        };
        Ok(Self {
            label: label.to_owned(),
            operator,
            value: value.to_owned(),
            pattern,
        })
    }

    pub fn matches(&self, value: &str) -> bool {
        let found = match &self.pattern {
            Pattern::Literals(literals) => literals.contains(value),
            Pattern::Regex(regex) => regex.is_match(value),
        };
        match self.operator {
            Operator::Equal | Operator::Matches => found,
            Operator::NotEqual | Operator::NotMatches => !found,
        }
    }
}

/// A list of matchers, all of which must match.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Selector(pub Vec<Matcher>);

impl Selector {
    /// `value` returns a label's value, or an empty string if the series lacks it.
    pub fn matches<'a>(&self, value: impl Fn(&str) -> &'a str) -> bool {
        self.0
            .iter()
            .all(|matcher| matcher.matches(value(&matcher.label)))
    }

    /// Returns the value that an `=` matcher requires of `label`, if there is one.
    pub fn exactly(&self, label: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|matcher| matcher.label == label && matcher.operator == Operator::Equal)
            .map(|matcher| matcher.value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matchers_behave_as_in_prometheus() {
        use Operator::{Equal, Matches, NotEqual, NotMatches};
        for (operator, pattern, value, expected) in [
            (Equal, "a", "a", true),
            (Equal, "", "", true),
            (NotEqual, "", "", false),
            (NotEqual, "POD", "", true),
            (Matches, "a|b", "b", true),
            (Matches, "a|b", "ab", false),
            (Matches, "a\\.b|c-1", "a.b", true),
            (Matches, "a\\.b|c-1", "axb", false),
            (Matches, "", "", true),
            (Matches, "a.c", "a\nc", true),
            (NotMatches, "^container_.*", "http_requests_total", true),
            (NotMatches, "^container_.*", "container_cpu", false),
        ] {
            let matcher = Matcher::new("x", operator, pattern).unwrap();
            assert_eq!(
                matcher.matches(value),
                expected,
                "{operator:?} {pattern} {value}"
            );
        }
        let error = Matcher::new("pod", Matches, "(").unwrap_err().to_string();
        assert!(error.starts_with("label pod: "), "{error}");
    }
}
