//! Parses durations in Go's syntax, such as `1h30m`, `1.5h` and `-300ms`, with the error messages
//! of Go's `time.ParseDuration`.

use jiff::SignedDuration;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError<'a> {
    #[error("invalid duration {0:?}")]
    Invalid(&'a str),
    #[error("missing unit in duration {0:?}")]
    MissingUnit(&'a str),
    #[error("unknown unit {unit:?} in duration {text:?}")]
    UnknownUnit { unit: &'a str, text: &'a str },
}

/// # Errors
/// Malformed text, or more nanoseconds than fit in an `i64`.
pub fn parse(text: &str) -> Result<SignedDuration, DurationError<'_>> {
    nanoseconds(text, |_| None).map(SignedDuration::from_nanos)
}

/// Like [`parse`], but returns nanoseconds. `other_unit` is called for a unit that Go does not
/// have, and returns that unit's length in nanoseconds.
pub fn nanoseconds(
    text: &str,
    other_unit: fn(&str) -> Option<i64>,
) -> Result<i64, DurationError<'_>> {
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut total = 0i64;
    loop {
        let number_len = rest.find(|c| !is_numeric(c)).unwrap_or(rest.len());
        let (number, after_number) = rest.split_at(number_len);
        let unit_len = after_number.find(is_numeric).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_len);
        let float: f64 = number.parse().or(Err(DurationError::Invalid(text)))?;
        let scale = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "" => return Err(DurationError::MissingUnit(text)),
            _ => other_unit(unit).ok_or(DurationError::UnknownUnit { unit, text })?,
        };
        let part = match number.parse::<i64>() {
            Ok(whole) => whole.checked_mul(scale),
            Err(_) => i64::try_from((float * scale as f64).round() as i128).ok(),
        };
        total = part
            .and_then(|part| total.checked_add(part))
            .ok_or(DurationError::Invalid(text))?;
        rest = after_unit;
        if rest.is_empty() {
            return Ok(if text.starts_with('-') { -total } else { total });
        }
    }
}

/// Parses a duration that an administrator wrote in a flag, a file or an annotation. Besides Go's
/// syntax, it accepts days of 24 hours, spelled-out units and ISO 8601. Returns `None` for a
/// malformed or negative duration.
pub fn parse_setting(text: &str) -> Option<std::time::Duration> {
    if text == "0" {
        return Some(std::time::Duration::ZERO);
    }
    let with_days = |_| {
        let span = text.parse::<jiff::Span>()?;
        span.to_duration(jiff::SpanRelativeTo::days_are_24_hours())
    };
    let signed = text.parse::<SignedDuration>().or_else(with_days).ok()?;
    signed.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_syntax() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("-0", Ok(0)),
            ("+1h30m", Ok(5_400_000_000_000)),
            ("-1.5µs", Ok(-1_500)),
            (".5s1.ms", Ok(501_000_000)),
            ("4.1m", Ok(246_000_000_000)),
            ("9223372036854775807ns", Ok(i64::MAX)),
            ("9223372036854775807ns1ns", Err("invalid duration")),
            ("2562048h", Err("invalid duration")),
            ("", Err("invalid duration")),
            ("-", Err("invalid duration")),
            ("s", Err("invalid duration")),
            ("1.2.3s", Err("invalid duration")),
            ("1m5", Err("missing unit in duration")),
            ("1d", Err("unknown unit \"d\" in duration")),
        ] {
            assert_eq!(
                nanoseconds(text, |_| None).map_err(|error| error.to_string()),
                expected.map_err(|message| format!("{message} {text:?}"))
            );
        }
        assert_eq!(nanoseconds("2d1ns", |_| Some(10)), Ok(21));
    }
}
