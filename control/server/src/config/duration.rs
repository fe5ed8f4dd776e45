//! Value parsers for duration flags. A flag that took a bare number in an earlier release still
//! accepts one.

use std::time::Duration;

/// Caps a duration, so that adding it to a time cannot overflow.
const LONGEST: Duration = Duration::from_secs(1000 * 365 * 86_400);

/// Why the value of a duration flag is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum DurationError {
    #[error("expected a duration such as 30s, 1h30m or 7d")]
    Syntax,
    #[error("must be at least 1m")]
    TooShort,
    #[error("must be a whole number of {0}")]
    Fraction(&'static str),
    #[error("out of range")]
    OutOfRange,
}

/// Parses a duration in Go's format, such as `5m0s`. Also accepts days, which count as 24 hours.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    caravel_api::duration::parse_setting(text.trim()).ok_or(DurationError::Syntax)
}

/// Parses a duration or a bare number of hours. The result must be zero or at least a minute.
pub fn or_hours(text: &str) -> Result<Duration, DurationError> {
    let duration = match text.trim().parse::<u64>() {
        Ok(hours) => Duration::from_secs(hours.saturating_mul(3600)),
        Err(_) => parse(text)?,
    };
    if !duration.is_zero() && duration < Duration::from_secs(60) {
        return Err(DurationError::TooShort);
    }
    Ok(duration.min(LONGEST))
}

/// Whole seconds, from a duration or a bare number.
pub fn seconds<T: TryFrom<i128>>(text: &str) -> Result<T, DurationError> {
    whole_units(text, Duration::from_secs(1), "seconds")
}

/// Whole milliseconds, from a duration or a bare number.
pub fn milliseconds(text: &str) -> Result<u64, DurationError> {
    whole_units(text, Duration::from_millis(1), "milliseconds")
}

/// Parses a duration or a bare number as a whole number of `unit`. `name` is the unit's name, for
/// errors.
fn whole_units<T: TryFrom<i128>>(
    text: &str,
    unit: Duration,
    name: &'static str,
) -> Result<T, DurationError> {
    let count = match text.trim().parse::<i128>() {
        Ok(count) => count,
        Err(_) => match parse(text)?.as_nanos() {
            nanos if nanos % unit.as_nanos() == 0 => (nanos / unit.as_nanos()).cast_signed(),
            _ => return Err(DurationError::Fraction(name)),
        },
    };
    T::try_from(count).or(Err(DurationError::OutOfRange))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_bare_numbers() {
        for (text, expected) in [
            ("12", Some(43_200)),
            ("0", Some(0)),
            ("30m", Some(1800)),
            ("1d12h", Some(129_600)),
            ("1.5h", Some(5400)),
            ("5s", None),
            ("-1", None),
            ("1 month", None),
            ("twice a day", None),
        ] {
            assert_eq!(
                or_hours(text).ok().map(|duration| duration.as_secs()),
                expected,
                "{text}"
            );
        }
        for (text, expected) in [
            ("40", Some(40)),
            ("-1", Some(-1)),
            ("1m30s", Some(90)),
            ("1500ms", None),
            ("", None),
        ] {
            assert_eq!(seconds::<i64>(text).ok(), expected, "{text}");
        }
        assert_eq!((milliseconds("65"), milliseconds("2s")), (Ok(65), Ok(2000)));
        assert!(seconds::<u32>("-1").is_err() && parse("5").is_err());
    }
}
