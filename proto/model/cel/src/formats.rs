//! Validates strings against the `format` of an OpenAPI schema. Only the formats that Kubernetes
//! checks are validated. Both CRD validation and the CEL library `format` use this module.
//!
//! Follows `k8s.io/kube-openapi/pkg/validation/strfmt` and `apiextensions-apiserver/pkg/apiserver/validation/formats.go`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use base64::Engine;
use regex::Regex;

macro_rules! expressions {
    ($($NAME:ident $pattern:literal)*) => {$(
        static $NAME: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new($pattern).ok());
    )*};
}

expressions! {
    UUID r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$"
    UUID3 r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$"
    UUID4 r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
    UUID5 r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
    HOSTNAME r"^([a-zA-Z0-9_]{1}[a-zA-Z0-9_-]{0,62}){1}(\.[a-zA-Z0-9_]{1}[a-zA-Z0-9_-]{0,62})*[\._]?$"
    CREDIT_CARD r"^(?:4[0-9]{12}(?:[0-9]{3})?|5[1-5][0-9]{14}|6(?:011|5[0-9][0-9])[0-9]{12}|3[47][0-9]{13}|3(?:0[0-5]|[68][0-9])[0-9]{11}|(?:2131|1800|35\d{3})\d{11})$"
    SSN r"^\d{3}[- ]?\d{2}[- ]?\d{4}$"
    HEX_COLOR r"^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$"
    RGB_COLOR r"^rgb\(\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*\)$"
    DURATION r"^[+-]?(\d+(\.\d*)?|\.\d+)(ns|us|µs|μs|ms|s|m|h)((\d+(\.\d*)?|\.\d+)(ns|us|µs|μs|ms|s|m|h))*$"
    WORDED_DURATION r"^(\d+\s*(nanoseconds?|nanos?|ns|nanosecs?|microseconds?|micros?|us|µs|μs|milliseconds?|millis?|ms|seconds?|secs?|s|minutes?|mins?|m|hours?|hrs?|h|days?|d|weeks?|wks?|w)\s*)+$"
    SHORT_NAME r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"
    LONG_NAME r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"
}

const KNOWN: &[&str] = &[
    "bsonobjectid",
    "uri",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "cidr",
    "mac",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
    "isbn",
    "isbn10",
    "isbn13",
    "creditcard",
    "ssn",
    "hexcolor",
    "rgbcolor",
    "byte",
    "password",
    "date",
    "duration",
    "datetime",
    "k8sshortname",
    "k8slongname",
];

/// Whether this format is validated. Dashes in its name are ignored.
pub fn is_known(format: &str) -> bool {
    KNOWN.contains(&format.replace('-', "").as_str())
}

/// Whether `text` is valid in `format`. An unknown format accepts anything.
pub fn holds(format: &str, text: &str) -> bool {
    let matches_regex =
        |regex: &Option<Regex>| regex.as_ref().is_some_and(|regex| regex.is_match(text));
    match format.replace('-', "").as_str() {
        "bsonobjectid" => text.len() == 24 && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "uri" => is_uri(text),
        "email" => is_email(text),
        "hostname" => {
            let label = |label: &str| label.len() <= 63;
            text.len() <= 255 && matches_regex(&HOSTNAME) && text.split('.').all(label)
        }
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => text.split_once('/').is_some_and(|(address, length)| {
            let max_length = match address.parse::<IpAddr>() {
                Ok(IpAddr::V4(_)) => 32,
                Ok(IpAddr::V6(_)) => 128,
                Err(_) => return false,
            };
            length
                .parse::<u8>()
                .is_ok_and(|length| length <= max_length)
        }),
        "mac" => is_mac(text),
        "uuid" => matches_regex(&UUID),
        "uuid3" => matches_regex(&UUID3),
        "uuid4" => matches_regex(&UUID4),
        "uuid5" => matches_regex(&UUID5),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "creditcard" => {
            let digits: String = text.chars().filter(char::is_ascii_digit).collect();
            CREDIT_CARD
                .as_ref()
                .is_some_and(|regex| regex.is_match(&digits))
                && luhn(&digits)
        }
        "ssn" => matches_regex(&SSN),
        "hexcolor" => matches_regex(&HEX_COLOR),
        "rgbcolor" => matches_regex(&RGB_COLOR),
        "byte" => base64::engine::general_purpose::STANDARD
            .decode(text)
            .is_ok(),
        "date" => text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(),
        "duration" => text == "0" || matches_regex(&DURATION) || matches_regex(&WORDED_DURATION),
        "datetime" => is_date_time(text),
        "k8sshortname" => text.len() <= 63 && matches_regex(&SHORT_NAME),
        "k8slongname" => text.len() <= 253 && matches_regex(&LONG_NAME),
        _ => true,
    }
}

/// Whether `text` is an absolute URI or an absolute path, as Go's `url.ParseRequestURI` requires.
fn is_uri(text: &str) -> bool {
    let plain = !text
        .bytes()
        .any(|byte| byte.is_ascii_control() || byte == b' ');
    let scheme = || {
        text.split_once(':').is_some_and(|(scheme, _)| {
            scheme.starts_with(|first: char| first.is_ascii_alphabetic())
                && scheme
                    .chars()
                    .all(|character| character.is_ascii_alphanumeric() || "+-.".contains(character))
        })
    };
    plain && (text.starts_with('/') || scheme())
}

fn is_email(text: &str) -> bool {
    let address = match text.rsplit_once('<') {
        Some((_, rest)) => rest.strip_suffix('>').unwrap_or_default(),
        None => text,
    };
    address.rsplit_once('@').is_some_and(|(name, host)| {
        let plain = |part: &str| {
            !part.is_empty() && !part.contains([' ', ',', '<', '>', '(', ')', '[', ']', ';', ':'])
        };
        plain(name) && plain(host) && !host.starts_with('.') && !host.contains("..")
    })
}

/// Accepts 6, 8 or 20 bytes, as `00:00:5e:00:53:01`, `00-00-5e-00-53-01` or `0000.5e00.5301`.
fn is_mac(text: &str) -> bool {
    let hex = |parts: &[&str], digits: usize| {
        parts
            .iter()
            .all(|part| part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    if text.contains('.') {
        let parts: Vec<&str> = text.split('.').collect();
        return matches!(parts.len(), 3 | 4 | 10) && hex(&parts, 4);
    }
    let separator = if text.contains(':') { ':' } else { '-' };
    let parts: Vec<&str> = text.split(separator).collect();
    matches!(parts.len(), 6 | 8 | 20) && hex(&parts, 2)
}

fn isbn_digits(text: &str) -> String {
    text.chars()
        .filter(|character| !matches!(character, ' ' | '-'))
        .collect()
}

fn is_isbn10(text: &str) -> bool {
    let digits = isbn_digits(text);
    if digits.len() != 10 {
        return false;
    }
    let mut sum: u32 = 0;
    // The weights fall from 10 to 1. Only the last digit may be `X`, which stands for 10.
    for (character, weight) in digits.chars().zip((1..=10_u32).rev()) {
        let value = match character {
            'X' | 'x' if weight == 1 => Some(10),
            _ => character.to_digit(10),
        };
        let Some(value) = value else {
            return false;
        };
        sum += weight * value;
    }
    sum.is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = isbn_digits(text);
    let weight = |at: usize| if at.is_multiple_of(2) { 1 } else { 3 };
    let sum = digits
        .chars()
        .enumerate()
        .map(|(at, character)| Some(weight(at) * character.to_digit(10)?))
        .sum::<Option<u32>>();
    digits.len() == 13 && sum.is_some_and(|sum| sum % 10 == 0)
}

fn luhn(digits: &str) -> bool {
    let sum: u32 = digits
        .chars()
        .rev()
        .filter_map(|character| character.to_digit(10))
        .enumerate()
        .map(|(at, digit)| match (at % 2, digit * 2) {
            (0, _) => digit,
            (_, double) if double > 9 => double - 9,
            (_, double) => double,
        })
        .sum();
    sum.is_multiple_of(10)
}

fn is_date_time(text: &str) -> bool {
    let bytes = text.as_bytes();
    let has_time_of_day =
        bytes.len() >= 19 && matches!(bytes[10], b'T' | b't') && bytes[13] == b':';
    // As in go-openapi, the time zone may be missing.
    has_time_of_day
        && (text.parse::<jiff::Timestamp>().is_ok()
            || text.parse::<jiff::civil::DateTime>().is_ok())
}
