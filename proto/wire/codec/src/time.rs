//! Keeps times within RFC 3339, which has no year before 0. `k8s-openapi` would write an earlier
//! year in a form that no client reads.

use k8s_openapi::jiff::Timestamp;

const EARLIEST: Timestamp = Timestamp::constant(-62_167_219_200, 0);
const EARLIEST_TEXT: &str = "0000-01-01T00:00:00Z";

/// Replaces a time before year 0 with the start of year 0. Any other text is returned as it is.
pub fn clamp(text: &str) -> &str {
    // Any other first character means a year of at least 1000, or a text that is not a time.
    if !text.starts_with(['0', '+', '-']) {
        return text;
    }
    let time = text.parse().ok().or_else(|| with_short_year(text));
    if time.is_some_and(|time| time < EARLIEST) {
        return EARLIEST_TEXT;
    }
    text
}

/// Parses a time whose negative year has fewer than the six digits that the parser requires.
/// Releases up to 0.4.0 stored such times.
fn with_short_year(text: &str) -> Option<Timestamp> {
    let (year, rest) = text.strip_prefix('-')?.split_once('-')?;
    format!("-{year:0>6}-{rest}").parse().ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Event;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_accepted_time_can_be_decoded_again() {
        for (text, expected) in [
            // The offset moves these two times into the year -1.
            ("0000-01-01T00:00:00+01:00", Some(EARLIEST_TEXT)),
            ("+000000-01-01T00:00:00+01:00", Some(EARLIEST_TEXT)),
            ("-000500-01-01T00:00:00Z", Some(EARLIEST_TEXT)),
            // These two negative years have fewer than six digits.
            ("-001-12-31T23:00:00Z", Some(EARLIEST_TEXT)),
            ("-0001-12-31T23:00:00.000000Z", Some(EARLIEST_TEXT)),
            ("0000-01-01T00:00:01Z", Some("0000-01-01T00:00:01Z")),
            ("9999-12-30T21:00:00-01:00", Some("9999-12-30T22:00:00Z")),
            // `None` means that the time is refused. This one is in the year 10000 in UTC.
            ("9999-12-31T23:59:59-01:00", None),
            ("-1-x", None),
        ] {
            let sent = json!({"firstTimestamp": text, "eventTime": text});
            let event = crate::from_value::<Event>(&sent).ok();
            let stored = event.as_ref().map(crate::to_value).unwrap_or_default();
            assert_eq!(stored["firstTimestamp"].as_str(), expected, "{text}");
            assert_eq!(crate::from_value(&stored).ok(), event, "{text}");
        }
    }
}
