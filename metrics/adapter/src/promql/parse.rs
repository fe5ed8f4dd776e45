//! From text to a [`Query`]: one function a rule of the grammar.
//!
//! Not `promql-parser`: it has no limit on nesting, and its parser generator would be compiled twice for a grammar that is mostly refused here.

use caravel_scrape::{Matcher, NAME, Operator as Match, Selector};

use super::{Aggregate, BadQuery, Function, Grouping, Operator, Query};

/// Brackets within brackets.
const DEEPEST: usize = 32;
/// Operands in all. A chain of them is as deep as it is long, and evaluation recurses.
const MOST_OPERANDS: usize = 256;
/// No window is kept for longer: ten minutes.
const LONGEST_MS: u64 = 600_000;

pub(super) fn query(text: &str) -> Result<Query, BadQuery> {
    let mut reader = Reader {
        rest: text,
        depth: 0,
        operands: 0,
    };
    let query = reader.union()?;
    reader.end()?;
    Ok(query)
}

pub(super) fn selector(text: &str) -> Result<Selector, BadQuery> {
    let mut reader = Reader {
        rest: text,
        depth: 0,
        operands: 0,
    };
    let name = reader.name();
    let selector = reader.matchers(name)?;
    reader.end()?;
    if selector.0.iter().all(|matcher| matcher.matches("")) {
        return Err(BadQuery(
            "a selector must name a series, or a label that is not empty".into(),
        ));
    }
    Ok(selector)
}

fn vector(query: Query, operator: &str) -> Result<Box<Query>, BadQuery> {
    let mut has_series = false;
    query.selectors(&mut |_| has_series = true);
    if has_series {
        Ok(query.into())
    } else {
        Err(BadQuery(format!("{operator} needs series, not a number")))
    }
}

struct Reader<'a> {
    rest: &'a str,
    depth: usize,
    operands: usize,
}

impl<'a> Reader<'a> {
    /// `a or b`
    fn union(&mut self) -> Result<Query, BadQuery> {
        let mut left = self.comparison()?;
        while self.takes("or") {
            left = Query::Or(vector(left, "or")?, vector(self.comparison()?, "or")?);
        }
        Ok(left)
    }

    /// `a > b`
    fn comparison(&mut self) -> Result<Query, BadQuery> {
        let mut left = self.sum()?;
        while self.takes(">") {
            left = Query::Above(vector(left, ">")?, self.sum()?.into());
        }
        Ok(left)
    }

    /// `a + b - c`
    fn sum(&mut self) -> Result<Query, BadQuery> {
        self.depth += 1;
        if self.depth > DEEPEST {
            return Err(BadQuery(format!("more than {DEEPEST} nested parentheses")));
        }
        let mut left = self.product()?;
        loop {
            let operator = if self.takes("+") {
                Operator::Add
            } else if self.takes("-") {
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
            let operator = if self.takes("*") {
                Operator::Multiply
            } else if self.takes("/") {
                Operator::Divide
            } else {
                return Ok(left);
            };
            left = Query::Arithmetic(operator, left.into(), self.value()?.into());
        }
    }

    fn value(&mut self) -> Result<Query, BadQuery> {
        self.operands += 1;
        if self.operands > MOST_OPERANDS {
            return Err(BadQuery(format!("more than {MOST_OPERANDS} operands")));
        }
        if self.takes("(") {
            let inner = self.union()?;
            self.expects(")")?;
            return Ok(inner);
        }
        if let Some(number) = self.number() {
            return Ok(Query::Number(number));
        }
        let Some(name) = self.name() else {
            return self.series(None);
        };
        let called = self.sees("(") || self.sees("by") || self.sees("without");
        if let Some((_, aggregate)) = Aggregate::NAMES.iter().find(|(known, _)| *known == name)
            && called
        {
            return self.aggregate(*aggregate);
        }
        if !called {
            return self.series(Some(name));
        }
        let known = Function::NAMES.iter().find(|(known, _)| *known == name);
        let (_, function) = known.ok_or_else(|| {
            let (functions, aggregates) = (Function::NAMES, Aggregate::NAMES);
            let functions = functions.iter().map(|(name, _)| *name);
            let known: Vec<_> = functions
                .chain(aggregates.iter().map(|(name, _)| *name))
                .collect();
            BadQuery(format!(
                "{name} is not supported, only {}",
                known.join(", ")
            ))
        })?;
        self.expects("(")?;
        let name = self.name();
        let selector = self.named(name)?;
        self.expects("[")?;
        let range = self.duration()?;
        self.expects("]")?;
        self.plain()?;
        self.expects(")")?;
        Ok(Query::Over(*function, selector, range))
    }

    /// What follows `sum`: `by (a, b) (...)` or `(...) by (a, b)`.
    fn aggregate(&mut self, aggregate: Aggregate) -> Result<Query, BadQuery> {
        let before = self.grouping()?;
        self.expects("(")?;
        let inner = self.union()?;
        self.expects(")")?;
        let grouping = match before {
            Some(grouping) => grouping,
            None => self.grouping()?.unwrap_or(Grouping::By(Vec::new())),
        };
        Ok(Query::Aggregate(aggregate, grouping, inner.into()))
    }

    fn grouping(&mut self) -> Result<Option<Grouping>, BadQuery> {
        let by = self.takes("by");
        if !by && !self.takes("without") {
            return Ok(None);
        }
        self.expects("(")?;
        let mut labels = Vec::new();
        while !self.takes(")") {
            let label = self
                .name()
                .ok_or_else(|| self.wrong("the name of a label"))?;
            labels.push(label.to_owned());
            if !self.takes(",") && !self.sees(")") {
                return Err(self.wrong("a comma or )"));
            }
        }
        Ok(Some(if by {
            Grouping::By(labels)
        } else {
            Grouping::Without(labels)
        }))
    }

    /// Series as they are.
    fn series(&mut self, name: Option<&str>) -> Result<Query, BadQuery> {
        let selector = self.named(name)?;
        self.plain()?;
        if self.sees("[") {
            return Err(self.wrong("no range outside rate, increase and the like"));
        }
        Ok(Query::Series(selector))
    }

    fn plain(&mut self) -> Result<(), BadQuery> {
        if self.sees("offset") || self.sees("@") {
            return Err(BadQuery("offset and @ are not supported".into()));
        }
        Ok(())
    }

    /// A selector that says exactly which series: others could not be fetched.
    fn named(&mut self, name: Option<&str>) -> Result<Selector, BadQuery> {
        if name.is_none() && !self.sees("{") {
            return Err(self.wrong("a number, a function or a series"));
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
        if !self.takes("{") {
            return Ok(Selector(matchers));
        }
        while !self.takes("}") {
            // Templates leave commas where a list is empty.
            if self.takes(",") {
                continue;
            }
            let label = self
                .name()
                .ok_or_else(|| self.wrong("the name of a label"))?;
            let operators = [
                ("=~", Match::Matches),
                ("!~", Match::NotMatches),
                ("!=", Match::NotEqual),
                ("=", Match::Equal),
            ];
            let operator = operators.iter().find(|(text, _)| self.takes(text));
            let (_, operator) = operator.ok_or_else(|| self.wrong("=, !=, =~ or !~"))?;
            let value = self.string()?;
            matchers.push(Matcher::new(label, *operator, &value).map_err(bad)?);
            if !self.sees(",") && !self.sees("}") {
                return Err(self.wrong("a comma or }"));
            }
        }
        Ok(Selector(matchers))
    }

    /// Quoted by `"` or `'` with Go's escapes, or by backquotes without any.
    fn string(&mut self) -> Result<String, BadQuery> {
        self.space();
        let quote = self.rest.chars().next().filter(|c| "\"'`".contains(*c));
        let quote = quote.ok_or_else(|| self.wrong("a value in quotes"))?;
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

    /// `90s`, `1m30s`
    fn duration(&mut self) -> Result<u64, BadQuery> {
        self.space();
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
            let (unit, ms) = unit.ok_or_else(|| self.wrong("a unit of time"))?;
            self.rest = &self.rest[unit.len()..];
            total = number.saturating_mul(*ms).saturating_add(total);
        }
        if total == 0 {
            return Err(self.wrong("a duration such as 2m"));
        }
        if total > LONGEST_MS {
            let said = &start[..start.len() - self.rest.len()];
            return Err(BadQuery(format!(
                "nodes keep 10m of every series, which is less than {said}"
            )));
        }
        Ok(total)
    }

    fn number(&mut self) -> Option<f64> {
        self.space();
        let negative = self.rest.strip_prefix('-');
        let text = negative.unwrap_or(self.rest);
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
        Some(if negative.is_some() { -number } else { number })
    }

    fn name(&mut self) -> Option<&'a str> {
        self.space();
        let letter = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
        let end = self.rest.find(|c| !letter(c)).unwrap_or(self.rest.len());
        if end == 0 || self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest;
        Some(name)
    }

    fn sees(&mut self, what: &str) -> bool {
        self.space();
        let Some(after) = self.rest.strip_prefix(what) else {
            return false;
        };
        // A word ends where no letter follows: `byte` is not `by`.
        !what.starts_with(|c: char| c.is_ascii_alphabetic())
            || !after.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':')
    }

    fn takes(&mut self, what: &str) -> bool {
        let sees = self.sees(what);
        if sees {
            self.rest = &self.rest[what.len()..];
        }
        sees
    }

    fn expects(&mut self, what: &str) -> Result<(), BadQuery> {
        if self.takes(what) {
            Ok(())
        } else {
            Err(self.wrong(what))
        }
    }

    fn end(&mut self) -> Result<(), BadQuery> {
        self.space();
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.wrong("the end, or one of + - * / > or"))
        }
    }

    fn space(&mut self) {
        self.rest = self.rest.trim_start();
    }

    fn wrong(&self, expected: &str) -> BadQuery {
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
        for (text, expected) in [
            (
                r#"sum(rate(http_requests_total{namespace="a",pod=~"x|y",}[2m])) by (pod)"#,
                "a http_requests_total 120000 pod=true",
            ),
            (
                "sum by (pod) (\n  irate (\n    cpu{,container!=''}[1m30s]\n  )\n)",
                " cpu 90000 pod=true",
            ),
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
                "histogram_quantile(0.9, a)",
                "! histogram_quantile is not supported, only rate, irate, increase, avg_over_time, max_over_time, min_over_time, sum_over_time, sum, avg, max, min, count",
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
                "! expected the end, or one of + - * / > or at \"< 1\"",
            ),
            ("a > b + 1 or orders", " a,  b,  orders 0 pod=false"),
            ("a or 1", "! or needs series, not a number"),
            ("a{b=\"\\q\"}", "! a value has the unknown escape \\q"),
            (
                "",
                "! expected a number, a function or a series, not the end",
            ),
            (&"a+".repeat(100_000), "! more than 256 operands"),
            (r#"a{namespace="x",namespace="y"}"#, " 0 pod=false"),
            (&"(".repeat(40), "! more than 32 nested parentheses"),
        ] {
            let told = match query(text) {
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
            assert_eq!(told, expected, "{text}");
        }
    }

    #[test]
    fn selectors() {
        let of = |text| selector(text).map(|selector| selector.0.len());
        assert_eq!(of(r#"{namespace!="",__name__!~"^container_.*"}"#), Ok(2));
        assert_eq!(of("up"), Ok(1));
        assert!(of("{}").is_err() && of(r#"{a=~".*"}"#).is_err() && of("sum(a)").is_err());
    }
}
