//! Parses a *page* (the response of a metrics endpoint) in Prometheus' text format or in
//! OpenMetrics. The two formats differ only in details: OpenMetrics ends with `# EOF`, has
//! timestamps in seconds, and allows an exemplar after a value. Upstream:
//! github.com/prometheus/prometheus/model/textparse (promlex.l, openmetricslex.l).
//!
//! The page is read as bytes, since a comment need not be UTF-8. It is not split into lines first,
//! since a label's value may contain a newline. `parse` loops over the lines, and calls one
//! method of `Parser` for each:
//!
//! ```text
//! # TYPE hits counter               `comment`, which remembers the type for later samples
//! hits_total{code="200"} 7 1700     `sample`: name, labels, value and optional timestamp
//! {"http.hits",code="200"} 7        `sample`, with a quoted name inside the braces
//! ```

use std::borrow::Cow;
use std::collections::HashMap;

use super::{BadPage, ExposedLabels, Page, TimestampedSample, push_label};
use crate::{MetricType, names};

/// The maximum number of `# TYPE` lines that are remembered. When the limit is reached, all of them
/// are forgotten. That is usually harmless, because a `# TYPE` line directly precedes the series
/// that it describes.
const MAX_TYPES: usize = 10_000;

/// The name of a metric may contain colons, and the name of a label may not.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameOf {
    Metric,
    Label,
}

/// Adds the samples in `body` to `page`. `is_complete` is true if the HTTP framing proves that the
/// body was not truncated.
pub(super) fn parse(
    body: &[u8],
    open_metrics: bool,
    is_complete: bool,
    page: &mut Page<'_>,
) -> Result<(), BadPage> {
    let mut parser = Parser {
        rest: body,
        open_metrics,
        types: HashMap::new(),
    };
    let error_at = |rest: &[u8], what: String| {
        let before = &body[..body.len() - rest.len()];
        let line = before.split(|byte| *byte == b'\n').count();
        BadPage(format!("line {line}: {what}"))
    };
    // A text page without a final newline may have been cut off in the middle of a number.
    // OpenMetrics needs no such check, since it must end with `# EOF`.
    if !is_complete && !open_metrics && body.last().is_some_and(|last| *last != b'\n') {
        return Err(error_at(&[], "the response is truncated".into()));
    }
    let mut has_seen_eof = false;
    while !parser.rest.is_empty() {
        let line = parser.rest;
        if has_seen_eof {
            return Err(error_at(line, "unexpected data after # EOF".into()));
        }
        if parser.consume(b'#') {
            has_seen_eof = parser.comment();
        } else if !parser.is_at_end_of_line() {
            parser.sample(page).map_err(|what| error_at(line, what))?;
        }
        // Skip the rest of the line, which is a comment's text or an exemplar.
        parser.take_while(|byte| byte != b'\n');
        parser.consume(b'\n');
    }
    if open_metrics && !has_seen_eof && !body.is_empty() {
        return Err(BadPage("the response is truncated: it has no # EOF".into()));
    }
    Ok(())
}

struct Parser<'a> {
    rest: &'a [u8],
    open_metrics: bool,
    /// The type that each `# TYPE` line declares, such as `counter`, by the name of the metric
    /// family.
    types: HashMap<Cow<'a, str>, &'a [u8]>,
}

impl<'a> Parser<'a> {
    /// Parses what follows `#`, and returns whether it is the `# EOF` that ends an OpenMetrics
    /// page.
    fn comment(&mut self) -> bool {
        match self.token() {
            b"EOF" => return self.open_metrics && self.is_at_end_of_line(),
            b"TYPE" => self.declare_type(),
            _ => {}
        }
        false
    }

    /// Parses the rest of a `# TYPE` line. An invalid one is ignored like a comment.
    fn declare_type(&mut self) {
        // Restrict the parser to this line, so that an unclosed quote cannot consume later lines.
        let (line, after) = self.rest.split_at(self.line().len());
        self.rest = line;
        if let Ok(Some((name, _is_quoted))) = self.name(NameOf::Metric) {
            if self.types.len() >= MAX_TYPES {
                self.types.clear();
            }
            let declared = self.token();
            self.types
                .insert(sanitized_name(name, NameOf::Metric), declared);
        }
        self.rest = after;
    }

    /// Returns a series' type. The `# TYPE` line names either the series itself or its family,
    /// which lacks the suffix: `# TYPE time histogram` covers `time_bucket`, `time_count` and
    /// `time_sum`.
    fn type_of(&self, name: &str) -> MetricType {
        let declared = |family: &str| self.types.get(family).copied().unwrap_or_default();
        let (family, suffix) = name.rsplit_once('_').unwrap_or_default();
        match (declared(name), declared(family), suffix) {
            (b"counter", ..) => MetricType::Counter,
            (b"gauge", ..) => MetricType::Gauge,
            (b"summary", ..) | (_, b"summary", "count" | "sum") => MetricType::Summary,
            (_, b"counter", "total") => MetricType::Counter,
            (_, b"histogram", "bucket" | "count" | "sum") => MetricType::Histogram,
            (_, b"gaugehistogram", "bucket" | "gcount" | "gsum") => MetricType::Gauge,
            _ => MetricType::Unknown,
        }
    }

    /// Parses a line such as `name{label="value"} 1.5 1700000000000`, up to its end or exemplar.
    fn sample(&mut self, page: &mut Page<'_>) -> Result<(), String> {
        let line = self.line();
        let mut name = self.word(NameOf::Metric).map(Cow::from);
        let mut labels = ExposedLabels::new();
        if self.consume(b'{') {
            self.labels(&mut name, &mut labels)?;
        }
        let name = name.filter(|name| !name.is_empty());
        let name =
            name.ok_or_else(|| format!("expected the name of a metric at {}", excerpt(line)))?;
        let token = self.token();
        let value = number(token)
            .ok_or_else(|| format!("expected the value of {name} at {}", excerpt(token)))?;
        let mut timestamp = None;
        if !self.is_at_end_of_sample() {
            // Only one valid timestamp may follow the value.
            let timestamp_token = self.token();
            timestamp = self.timestamp(timestamp_token);
            if timestamp.is_none() || !self.is_at_end_of_sample() {
                return Err(format!(
                    "expected a timestamp or the end of the line after the value of {name}, not {}",
                    excerpt(timestamp_token)
                ));
            }
        }
        let sample = TimestampedSample::new(value, self.type_of(&name), timestamp);
        page.add(&name, labels, sample).map_err(|BadPage(why)| why)
    }

    /// Parses a timestamp. Only OpenMetrics allows one that is not an integer.
    fn timestamp(&self, token: &[u8]) -> Option<f64> {
        let is_integer = || str::from_utf8(token).is_ok_and(|text| text.parse::<i64>().is_ok());
        number(token).filter(|time| time.is_finite() && (self.open_metrics || is_integer()))
    }

    /// Parses the labels up to the closing brace, and adds them to `labels`. A quoted string
    /// without a value is the metric's name, and is stored in `metric`.
    fn labels(
        &mut self,
        metric: &mut Option<Cow<'a, str>>,
        labels: &mut ExposedLabels<'a>,
    ) -> Result<(), String> {
        while !self.consume(b'}') {
            let Some((name, is_quoted)) = self.name(NameOf::Label)? else {
                let line = excerpt(self.line());
                return Err(format!("expected the name of a label at {line}"));
            };
            let has_value = self.consume(b'=');
            if has_value && self.consume(b'"') {
                let value = self.string(&format_args!("the value of label {name}"))?;
                push_label(labels, sanitized_name(name, NameOf::Label), value)
                    .map_err(|BadPage(why)| why)?;
            } else if !has_value && is_quoted && metric.is_none() {
                *metric = Some(sanitized_name(name, NameOf::Metric));
            } else {
                return Err(format!("expected =\" after label {name}"));
            }
            // Prometheus' text parser does not require the comma.
            self.consume(b',');
        }
        Ok(())
    }

    /// Parses a name, which may be in quotes. Returns it, and whether it was quoted.
    fn name(&mut self, kind: NameOf) -> Result<Option<(Cow<'a, str>, bool)>, String> {
        if self.consume(b'"') {
            return Ok(Some((self.string(&"a name")?, true)));
        }
        Ok(self.word(kind).map(|name| (name.into(), false)))
    }

    /// Parses a string up to its closing quote. `what` names the string in error messages.
    fn string(&mut self, what: &dyn std::fmt::Display) -> Result<Cow<'a, str>, String> {
        // Take everything up to the first quote that no backslash escapes.
        let mut is_escaped = false;
        let text = self.take_while(|byte| {
            let is_inside = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            is_inside
        });
        if !self.consume(b'"') {
            return Err(format!("{what} has no closing quote"));
        }
        let text = str::from_utf8(text).map_err(|_| format!("{what} is not valid UTF-8"))?;
        Ok(unescaped(text))
    }

    /// Parses an unquoted name: letters, `_`, digits except at the start, and a metric's colons.
    fn word(&mut self, kind: NameOf) -> Option<&'a str> {
        let allow_colons = kind == NameOf::Metric;
        self.take_while(is_blank);
        if self.rest.first()?.is_ascii_digit() {
            return None;
        }
        let word = self.take_while(|byte| {
            byte.is_ascii_alphanumeric() || byte == b'_' || (allow_colons && byte == b':')
        });
        str::from_utf8(word).ok().filter(|word| !word.is_empty())
    }

    /// Skips blanks, and takes everything up to the next blank or the end of the line.
    fn token(&mut self) -> &'a [u8] {
        self.take_while(is_blank);
        self.take_while(|byte| !is_blank(byte) && byte != b'\n')
    }

    /// Skips blanks, and then `byte` if it follows.
    fn consume(&mut self, byte: u8) -> bool {
        self.take_while(is_blank);
        let after = self.rest.strip_prefix(&[byte]);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn is_at_end_of_line(&mut self) -> bool {
        self.take_while(is_blank);
        self.rest.first().is_none_or(|byte| *byte == b'\n')
    }

    fn is_at_end_of_sample(&mut self) -> bool {
        self.is_at_end_of_line() || (self.open_metrics && self.rest.starts_with(b"#"))
    }

    /// Returns the rest of the current line without consuming it.
    fn line(&self) -> &'a [u8] {
        let mut lines = self.rest.split(|byte| *byte == b'\n');
        lines.next().unwrap_or_default()
    }

    fn take_while(&mut self, mut accepts: impl FnMut(u8) -> bool) -> &'a [u8] {
        let end = self.rest.iter().position(|byte| !accepts(*byte));
        let (taken, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }
}

fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// Replaces each character that is invalid in a name with `_`.
fn sanitized_name(name: Cow<'_, str>, kind: NameOf) -> Cow<'_, str> {
    let allow_colons = kind == NameOf::Metric;
    match name {
        Cow::Borrowed(name) => names::escaped(name, allow_colons),
        Cow::Owned(name) => names::escaped(&name, allow_colons).into_owned().into(),
    }
}

/// Replaces the escapes `\\`, `\"` and `\n`. Any other backslash is literal.
fn unescaped(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return text.into();
    }
    let mut value = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            value.push(character);
            continue;
        }
        match characters.next() {
            Some('n') => value.push('\n'),
            Some(escaped @ ('"' | '\\')) => value.push(escaped),
            Some(other) => value.extend(['\\', other]),
            None => value.push('\\'),
        }
    }
    value.into()
}

/// Parses a number, `NaN` or `+Inf`. A number that overflows `f64` is rejected.
fn number(token: &[u8]) -> Option<f64> {
    let text = str::from_utf8(token).ok()?;
    let number: f64 = text.parse().ok()?;
    let is_explicit_infinity = text.trim_start_matches(['+', '-']).starts_with(['i', 'I']);
    (number.is_finite() || number.is_nan() || is_explicit_infinity).then_some(number)
}

/// Quotes the start of `text` for an error message.
fn excerpt(text: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&text[..text.len().min(24)]))
}
