//! Parses Prometheus' text format and OpenMetrics. They differ only in details: OpenMetrics ends
//! with `# EOF`, has timestamps in seconds, and allows an exemplar after a value. Upstream:
//! github.com/prometheus/prometheus/model/textparse (promlex.l, openmetricslex.l).

use std::borrow::Cow;

use super::{BadPage, Labels, Page, push_label};

pub(super) fn parse(
    body: &[u8],
    open_metrics: bool,
    whole: bool,
    page: &mut Page,
) -> Result<(), BadPage> {
    let text = std::str::from_utf8(body).map_err(|error| {
        let line = 1 + body[..error.valid_up_to()]
            .iter()
            .filter(|b| **b == b'\n')
            .count();
        BadPage(format!("line {line}: invalid UTF-8"))
    })?;
    let mut ended = false;
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let at = |what: String| BadPage(format!("line {}: {what}", index + 1));
        if ended {
            return Err(at("unexpected data after # EOF".into()));
        }
        let (line, is_unterminated) = line
            .strip_suffix('\n')
            .map_or((line, true), |line| (line, false));
        if is_unterminated && !whole {
            return Err(at("the response is truncated".into()));
        }
        let line = line.trim_matches([' ', '\t']);
        if open_metrics && line == "# EOF" {
            ended = true;
        } else if !line.is_empty() && !line.starts_with('#') {
            let (name, labels, value) = sample(line, open_metrics).map_err(at)?;
            page.add(name, labels, value)
                .map_err(|BadPage(what)| at(what))?;
        }
    }
    if open_metrics && !ended {
        return Err(BadPage("the response is truncated: it has no # EOF".into()));
    }
    Ok(())
}

/// Parses a line such as `name{label="value"} 1.5 1700000000000`.
fn sample(line: &str, open_metrics: bool) -> Result<(&str, Labels<'_>, f64), String> {
    let (name, mut rest) = word(line, |c| c == ':')
        .ok_or_else(|| format!("expected the name of a metric at {}", shown(line)))?;
    rest = rest.trim_start_matches([' ', '\t']);
    let mut labels = Labels::new();
    if let Some(inner) = rest.strip_prefix('{') {
        (labels, rest) = self::labels(inner)?;
    }
    let (value, more) = token(rest);
    let value = number(value).ok_or_else(|| {
        format!(
            "expected the value of {name} at {}",
            shown(rest.trim_start())
        )
    })?;
    let (time, more) = match token(more) {
        // An exemplar, which is ignored.
        (next, _) if open_metrics && next.starts_with('#') => ("", ""),
        other => other,
    };
    let is_time_valid = time.is_empty()
        || if open_metrics {
            number(time).is_some_and(f64::is_finite)
        } else {
            time.parse::<i64>().is_ok()
        };
    let exemplar = open_metrics && token(more).0.starts_with('#');
    if !is_time_valid || !(token(more).0.is_empty() || exemplar) {
        return Err(format!(
            "expected a timestamp or the end of the line after the value of {name}, not {}",
            shown(time)
        ));
    }
    Ok((name, labels, value))
}

/// Parses the labels after the opening brace, and returns them with the text after the closing one.
fn labels(mut rest: &str) -> Result<(Labels<'_>, &str), String> {
    let mut labels = Labels::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t']);
        if let Some(after) = rest.strip_prefix('}') {
            return Ok((labels, after));
        }
        let (name, after) = word(rest, |_| false)
            .ok_or_else(|| format!("expected the name of a label at {}", shown(rest)))?;
        let quoted = after
            .trim_start_matches([' ', '\t'])
            .strip_prefix('=')
            .map(|after| after.trim_start_matches([' ', '\t']))
            .and_then(|after| after.strip_prefix('"'))
            .ok_or_else(|| format!("expected =\" after label {name}"))?;
        let (value, after) = string(quoted)
            .ok_or_else(|| format!("the value of label {name} has no closing quote"))?;
        push_label(&mut labels, name.into(), value).map_err(|BadPage(why)| why)?;
        rest = after.trim_start_matches([' ', '\t']);
        if let Some(after) = rest.strip_prefix(',') {
            rest = after;
        } else if !rest.starts_with('}') {
            return Err(format!("expected a comma or }} after label {name}"));
        }
    }
}

/// Parses a string up to its closing quote. `\\`, `\"` and `\n` are escapes, and any other
/// backslash is literal.
fn string(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let end = text.find(['"', '\\'])?;
    if text.as_bytes()[end] == b'"' {
        return Some((text[..end].into(), &text[end + 1..]));
    }
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value.into(), &text[at + 1..])),
            '\\' => match characters.next()?.1 {
                'n' => value.push('\n'),
                escaped @ ('"' | '\\') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
    None
}

/// Splits off a name: letters, `_`, digits (except at the start), and the characters that `also`
/// accepts.
fn word(text: &str, also: impl Fn(char) -> bool) -> Option<(&str, &str)> {
    let end = text
        .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || also(c)))
        .unwrap_or(text.len());
    (end > 0 && !text.starts_with(|c: char| c.is_ascii_digit())).then(|| text.split_at(end))
}

/// Splits off the next whitespace-separated token.
fn token(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches([' ', '\t']);
    text.split_at(text.find([' ', '\t']).unwrap_or(text.len()))
}

/// Parses a number, `NaN` or `+Inf`. A number that overflows `f64` is rejected.
fn number(text: &str) -> Option<f64> {
    let number: f64 = text.parse().ok()?;
    let is_explicit_infinity = text.trim_start_matches(['+', '-']).starts_with(['i', 'I']);
    (number.is_finite() || number.is_nan() || is_explicit_infinity).then_some(number)
}

/// Quotes the start of `text` for an error message.
fn shown(text: &str) -> String {
    let end = text.char_indices().nth(24).map_or(text.len(), |(at, _)| at);
    format!("{:?}", &text[..end])
}
