//! A recursive descent parser for the supported subset of PromQL, with one function for each rule
//! of the grammar. The rules are, from the lowest precedence to the highest:
//!
//! ```text
//! union        a or b
//! comparison   a > b, a == b
//! sum          a + b, a - b
//! product      a * b, a / b
//! value        (union), 1.5, x{l="v"}, sum by (l) (union), rate(x[1m]), histogram_quantile(...)
//! ```
//!
//! The crate `promql-parser` is not used. It has no limit on nesting, its parser generator would
//! lengthen the build, and most of its grammar would have to be rejected here anyway.

use std::cmp::Ordering;

use caravel_scrape::{Matcher, NAME, Operator as Match, Selector};

use super::{Aggregate, BadQuery, Function, Grouping, Operator, Query};

/// The limit on nested parentheses.
const MAX_DEPTH: usize = 32;
/// The limit on operands. A chain such as `a + b + c` forms a tree as deep as the chain is long,
/// and evaluation is recursive.
const MAX_OPERANDS: usize = 256;
/// The longest range. The cluster's nodes store the samples, and keep at most ten minutes of them.
const MAX_RANGE_MS: u64 = 600_000;
const QUANTILE: &str = "histogram_quantile";

pub(super) fn query(text: &str) -> Result<Query, BadQuery> {
    let mut parser = Parser {
        rest: text,
        depth: 0,
        operands: 0,
    };
    let query = parser.union()?;
    parser.end()?;
    Ok(query)
}

pub(super) fn selector(text: &str) -> Result<Selector, BadQuery> {
    let mut parser = Parser {
        rest: text,
        depth: 0,
        operands: 0,
    };
    let name = parser.name();
    let selector = parser.matchers(name)?;
    parser.end()?;
    // As in Prometheus, at least one matcher must reject the empty string.
    if selector.0.iter().all(|matcher| matcher.matches("")) {
        return Err(BadQuery(
            "a selector must name a series, or a label that is not empty".into(),
        ));
    }
    Ok(selector)
}

/// Fails unless `query`, an operand of `operator`, contains a series selector.
fn require_vector(query: Query, operator: &str) -> Result<Box<Query>, BadQuery> {
    let mut has_series = false;
    query.selectors(&mut |_| has_series = true);
    if has_series {
        Ok(query.into())
    } else {
        Err(BadQuery(format!("{operator} needs series, not a number")))
    }
}

fn unsupported_function(name: &str) -> BadQuery {
    let mut supported = Vec::new();
    supported.extend(Function::NAMES.iter().map(|(name, _)| *name));
    supported.push(QUANTILE);
    supported.extend(Aggregate::NAMES.iter().map(|(name, _)| *name));
    BadQuery(format!(
        "{name} is not supported, only {}",
        supported.join(", ")
    ))
}

struct Parser<'a> {
    /// The text that is not parsed yet. `peek` tests for a token at its start, `consume` also
    /// removes the token, and `require` fails if the token is absent.
    rest: &'a str,
    depth: usize,
    operands: usize,
}

impl<'a> Parser<'a> {
    /// `a or b`
    fn union(&mut self) -> Result<Query, BadQuery> {
        let mut left = self.comparison()?;
        while self.consume("or") {
            left = Query::Or(
                require_vector(left, "or")?,
                require_vector(self.comparison()?, "or")?,
            );
        }
        Ok(left)
    }

    /// `a > b` or `a == b`
    fn comparison(&mut self) -> Result<Query, BadQuery> {
        let mut left = self.sum()?;
        let operators = [(">", Ordering::Greater), ("==", Ordering::Equal)];
        while let Some((text, ordering)) = self.consume_one_of(&operators) {
            left = Query::Comparison(*ordering, require_vector(left, text)?, self.sum()?.into());
        }
        Ok(left)
    }

    /// `a + b - c`
    fn sum(&mut self) -> Result<Query, BadQuery> {
        // Every level of nesting passes through this function, so the depth is counted here.
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(BadQuery(format!(
                "more than {MAX_DEPTH} nested parentheses"
            )));
        }
        let mut left = self.product()?;
        loop {
            let operator = if self.consume("+") {
                Operator::Add
            } else if self.consume("-") {
                Operator::Subtract
            } else {
                self.depth -= 1;
                return Ok(left);
            };
            left = Query::Arithmetic(operator, left.into(), self.product()?.into());
        }
    }

    /// `a * b / c`
    fn product(&mut self) -> Result<Query, BadQuery> {
        let mut left = self.value()?;
        loop {
            let operator = if self.consume("*") {
                Operator::Multiply
            } else if self.consume("/") {
                Operator::Divide
            } else {
                return Ok(left);
            };
            left = Query::Arithmetic(operator, left.into(), self.value()?.into());
        }
    }

    /// Parses an operand: a parenthesized query, a number, a selector, an aggregation or a function
    /// call.
    fn value(&mut self) -> Result<Query, BadQuery> {
        self.operands += 1;
        if self.operands > MAX_OPERANDS {
            return Err(BadQuery(format!("more than {MAX_OPERANDS} operands")));
        }
        if self.consume("(") {
            let inner = self.union()?;
            self.require(")")?;
            return Ok(inner);
        }
        if let Some(number) = self.number() {
            return Ok(Query::Number(number));
        }
        // A selector need not start with a name, as in `{__name__="x"}`.
        let Some(name) = self.name() else {
            return self.series(None);
        };
        // The next token tells a call from a series, which may also be named `sum`.
        let is_call = self.peek("(") || self.peek("by") || self.peek("without");
        if let Some((_, aggregate)) = Aggregate::NAMES.iter().find(|(known, _)| *known == name)
            && is_call
        {
            return self.aggregate(*aggregate);
        }
        if !is_call {
            return self.series(Some(name));
        }
        if name == QUANTILE {
            return self.quantile();
        }
        let Some((_, function)) = Function::NAMES.iter().find(|(known, _)| *known == name) else {
            return Err(unsupported_function(name));
        };
        self.range_function(*function)
    }

    /// Parses the argument of a function such as `rate(x[1m])`.
    fn range_function(&mut self, function: Function) -> Result<Query, BadQuery> {
        self.require("(")?;
        let metric = self.name();
        let selector = self.named_selector(metric)?;
        self.require("[")?;
        let range = self.duration()?;
        self.require("]")?;
        self.reject_modifiers()?;
        self.require(")")?;
        Ok(Query::RangeFunction(function, selector, range))
    }

    /// Parses the arguments of `histogram_quantile`.
    fn quantile(&mut self) -> Result<Query, BadQuery> {
        self.require("(")?;
        let fraction = self.number();
        let fraction = fraction.ok_or_else(|| self.expected_error("a number"))?;
        self.require(",")?;
        let buckets = require_vector(self.union()?, QUANTILE)?;
        self.require(")")?;
        Ok(Query::Quantile(fraction, buckets))
    }

    /// Parses what follows an aggregation's name: `by (a, b) (...)` or `(...) by (a, b)`.
    fn aggregate(&mut self, aggregate: Aggregate) -> Result<Query, BadQuery> {
        let before = self.grouping()?;
        self.require("(")?;
        let inner = self.union()?;
        self.require(")")?;
        let grouping = match before {
            Some(grouping) => grouping,
            None => self.grouping()?.unwrap_or(Grouping::By(Vec::new())),
        };
        Ok(Query::Aggregate(aggregate, grouping, inner.into()))
    }

    fn grouping(&mut self) -> Result<Option<Grouping>, BadQuery> {
        let by = self.consume("by");
        if !by && !self.consume("without") {
            return Ok(None);
        }
        self.require("(")?;
        let mut labels = Vec::new();
        while !self.consume(")") {
            let label = self
                .name()
                .ok_or_else(|| self.expected_error("the name of a label"))?;
            labels.push(label.to_owned());
            if !self.consume(",") && !self.peek(")") {
                return Err(self.expected_error("a comma or )"));
            }
        }
        Ok(Some(if by {
            Grouping::By(labels)
        } else {
            Grouping::Without(labels)
        }))
    }

    /// Parses an instant vector selector.
    fn series(&mut self, name: Option<&str>) -> Result<Query, BadQuery> {
        let selector = self.named_selector(name)?;
        self.reject_modifiers()?;
        if self.peek("[") {
            return Err(self.expected_error("no range outside rate, increase and the like"));
        }
        Ok(Query::Series(selector))
    }

    fn reject_modifiers(&mut self) -> Result<(), BadQuery> {
        if self.peek("offset") || self.peek("@") {
            return Err(BadQuery("offset and @ are not supported".into()));
        }
        Ok(())
    }

    /// Parses a selector that has an exact metric name, since the cluster's nodes are queried by
    /// metric name.
    fn named_selector(&mut self, name: Option<&str>) -> Result<Selector, BadQuery> {
        if name.is_none() && !self.peek("{") {
            return Err(self.expected_error("a number, a function or a series"));
        }
        let selector = self.matchers(name)?;
        if selector.exactly(NAME).is_none_or(str::is_empty) {
            return Err(BadQuery(
                "a selector must have an exact metric name here".into(),
            ));
        }
        Ok(selector)
    }

    fn matchers(&mut self, name: Option<&str>) -> Result<Selector, BadQuery> {
        let bad = |error: caravel_scrape::BadMatcher| BadQuery(error.to_string());
        let mut matchers = Vec::new();
        if let Some(name) = name {
            matchers.push(Matcher::new(NAME, Match::Equal, name).map_err(bad)?);
        }
        if !self.consume("{") {
            return Ok(Selector(matchers));
        }
        while !self.consume("}") {
            // Allow extra commas. The query template of a prometheus-adapter rule leaves one if its
            // `<<.LabelMatchers>>` is empty.
            if self.consume(",") {
                continue;
            }
            let label = self
                .name()
                .ok_or_else(|| self.expected_error("the name of a label"))?;
            let operators = [
                ("=~", Match::Matches),
                ("!~", Match::NotMatches),
                ("!=", Match::NotEqual),
                ("=", Match::Equal),
            ];
            let operator = self.consume_one_of(&operators);
            let (_, operator) = operator.ok_or_else(|| self.expected_error("=, !=, =~ or !~"))?;
            let value = self.string()?;
            matchers.push(Matcher::new(label, *operator, &value).map_err(bad)?);
            if !self.peek(",") && !self.peek("}") {
                return Err(self.expected_error("a comma or }"));
            }
        }
        Ok(Selector(matchers))
    }

    /// Parses a string in `"` or `'` with backslash escapes, or in backquotes without escapes.
    fn string(&mut self) -> Result<String, BadQuery> {
        self.skip_space();
        let quote = self.rest.chars().next().filter(|c| "\"'`".contains(*c));
        let quote = quote.ok_or_else(|| self.expected_error("a value in quotes"))?;
        let mut value = String::new();
        let mut characters = self.rest.char_indices().skip(1);
        while let Some((at, character)) = characters.next() {
            if character == quote {
                self.rest = &self.rest[at + 1..];
                return Ok(value);
            }
            if character != '\\' || quote == '`' {
                value.push(character);
                continue;
            }
            value.push(match characters.next().map(|(_, escaped)| escaped) {
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some(escaped @ ('\\' | '"' | '\'')) => escaped,
                other => {
                    let other = other.map(String::from).unwrap_or_default();
                    return Err(BadQuery(format!(
                        "a value has the unknown escape \\{other}"
                    )));
                }
            });
        }
        Err(BadQuery("a value has no closing quote".into()))
    }

    /// Parses a duration such as `90s` or `1m30s` into milliseconds.
    fn duration(&mut self) -> Result<u64, BadQuery> {
        self.skip_space();
        let mut total = 0;
        let start = self.rest;
        while let Some(end) = self
            .rest
            .find(|c: char| !c.is_ascii_digit())
            .filter(|end| *end > 0)
        {
            let number: u64 = self.rest[..end].parse().unwrap_or(u64::MAX);
            self.rest = &self.rest[end..];
            let units = [
                ("ms", 1),
                ("s", 1_000),
                ("m", 60_000),
                ("h", 3_600_000),
                ("d", 86_400_000),
            ];
            let unit = units.iter().find(|(unit, _)| self.rest.starts_with(unit));
            let (unit, ms) = unit.ok_or_else(|| self.expected_error("a unit of time"))?;
            self.rest = &self.rest[unit.len()..];
            total = number.saturating_mul(*ms).saturating_add(total);
        }
        if total == 0 {
            return Err(self.expected_error("a duration such as 2m"));
        }
        if total > MAX_RANGE_MS {
            let text = &start[..start.len() - self.rest.len()];
            return Err(BadQuery(format!(
                "nodes keep 10m of every series, which is less than {text}"
            )));
        }
        Ok(total)
    }

    fn number(&mut self) -> Option<f64> {
        self.skip_space();
        let after_minus = self.rest.strip_prefix('-');
        let text = after_minus.unwrap_or(self.rest);
        let mut end = text
            .find(|c: char| !(c.is_ascii_digit() || c == '.'))
            .unwrap_or(text.len());
        if end == 0 {
            return None;
        }
        // An exponent, with its sign.
        if let Some(after) = text[end..].strip_prefix(['e', 'E']) {
            let digits = after.strip_prefix(['+', '-']).unwrap_or(after);
            let length = digits
                .find(|c: char| !c.is_ascii_digit())
                .unwrap_or(digits.len());
            if length > 0 {
                end = text.len() - digits.len() + length;
            }
        }
        let number: f64 = text[..end].parse().ok()?;
        self.rest = &text[end..];
        Some(if after_minus.is_some() {
            -number
        } else {
            number
        })
    }

    fn name(&mut self) -> Option<&'a str> {
        self.skip_space();
        let is_name_character = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
        let end = self
            .rest
            .find(|c| !is_name_character(c))
            .unwrap_or(self.rest.len());
        if end == 0 || self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest;
        Some(name)
    }

    fn peek(&mut self, what: &str) -> bool {
        self.skip_space();
        let Some(after) = self.rest.strip_prefix(what) else {
            return false;
        };
        // A keyword must be a whole word: `byte` is not `by`.
        !what.starts_with(|c: char| c.is_ascii_alphabetic())
            || !after.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':')
    }

    fn consume(&mut self, what: &str) -> bool {
        let is_next = self.peek(what);
        if is_next {
            self.rest = &self.rest[what.len()..];
        }
        is_next
    }

    /// Consumes the first of the `tokens` that comes next, and returns it with its meaning.
    fn consume_one_of<'t, T>(
        &mut self,
        tokens: &'t [(&'static str, T)],
    ) -> Option<&'t (&'static str, T)> {
        let found = tokens.iter().find(|(text, _)| self.peek(text))?;
        let (text, _) = found;
        self.rest = &self.rest[text.len()..];
        Some(found)
    }

    fn require(&mut self, what: &str) -> Result<(), BadQuery> {
        if self.consume(what) {
            Ok(())
        } else {
            Err(self.expected_error(what))
        }
    }

    fn end(&mut self) -> Result<(), BadQuery> {
        self.skip_space();
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.expected_error("the end, or one of + - * / > == or"))
        }
    }

    fn skip_space(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn expected_error(&self, expected: &str) -> BadQuery {
        let rest: String = self.rest.trim_start().chars().take(24).collect();
        BadQuery(if rest.is_empty() {
            format!("expected {expected}, not the end")
        } else {
            format!("expected {expected} at {rest:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries() {
        // For an invalid query, the second column is `!` and the error. For a valid query, it lists
        // the namespace (which may be empty) and the name of each series that the query reads. Then
        // come the longest range in milliseconds, and whether the query mentions the label `pod`.
        for (text, expected) in [
            (
                r#"sum(rate(http_requests_total{namespace="a",pod=~"x|y",}[2m])) by (pod)"#,
                "a http_requests_total 120000 pod=true",
            ),
            (
                "sum by (pod) (\n  irate (\n    cpu{,container!=''}[1m30s]\n  )\n)",
                " cpu 90000 pod=true",
            ),
            // `sum` is the name of a series here.
            (
                "avg(a{namespace=`b`}) without (pod) / 100 * -2.5e+1 + max(sum)",
                "b a,  sum 0 pod=false",
            ),
            (r#"{__name__="a"}"#, " a 0 pod=false"),
            (
                "rate(a[1h])",
                "! nodes keep 10m of every series, which is less than 1h",
            ),
            (
                "delta(a[1m])",
                "! delta is not supported, only rate, irate, increase, avg_over_time, max_over_time, min_over_time, sum_over_time, histogram_quantile, sum, avg, max, min, count",
            ),
            ("histogram_quantile(0.9, rate(a[1m]))", " a 60000 pod=false"),
            (
                "histogram_quantile(a, b)",
                "! expected a number at \"a, b)\"",
            ),
            ("a offset 5m", "! offset and @ are not supported"),
            (
                "a[5m]",
                "! expected no range outside rate, increase and the like at \"[5m]\"",
            ),
            ("rate(a)", "! expected [ at \")\""),
            (
                r#"{__name__=~"a.*"}"#,
                "! a selector must have an exact metric name here",
            ),
            ("sum(a", "! expected ), not the end"),
            (
                "a < 1",
                "! expected the end, or one of + - * / > == or at \"< 1\"",
            ),
            ("a > b + 1 or orders", " a,  b,  orders 0 pod=false"),
            ("a or 1", "! or needs series, not a number"),
            ("a{b=\"\\q\"}", "! a value has the unknown escape \\q"),
            (
                "",
                "! expected a number, a function or a series, not the end",
            ),
            (&"a+".repeat(100_000), "! more than 256 operands"),
            // Contradictory matchers select nothing, so no series is read.
            (r#"a{namespace="x",namespace="y"}"#, " 0 pod=false"),
            (&"(".repeat(40), "! more than 32 nested parentheses"),
        ] {
            let actual = match query(text) {
                Ok(query) => {
                    let wants: Vec<String> = query
                        .wants()
                        .iter()
                        .map(|want| format!("{} {}", want.namespace, want.series))
                        .collect();
                    let pod = query.mentions("pod");
                    format!("{} {} pod={pod}", wants.join(", "), query.range_ms())
                }
                Err(BadQuery(what)) => format!("! {what}"),
            };
            assert_eq!(actual, expected, "{text}");
        }
    }

    #[test]
    fn selectors() {
        let matcher_count = |text| selector(text).map(|selector| selector.0.len());
        assert_eq!(
            matcher_count(r#"{namespace!="",__name__!~"^container_.*"}"#),
            Ok(2)
        );
        assert_eq!(matcher_count("up"), Ok(1));
        assert!(
            matcher_count("{}").is_err()
                && matcher_count(r#"{a=~".*"}"#).is_err()
                && matcher_count("sum(a)").is_err()
        );
    }
}
