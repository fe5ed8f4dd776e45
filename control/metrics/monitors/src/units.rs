//! Parses Prometheus' durations, such as `1m30s`, and sizes, such as `1.5MB`.

/// Each unit with its length in milliseconds.
const DURATIONS: [(&str, f64); 7] = [
    ("ms", 1.0),
    ("s", 1e3),
    ("m", 6e4),
    ("h", 3.6e6),
    ("d", 8.64e7),
    ("w", 6.048e8),
    ("y", 3.1536e10),
];

pub(crate) fn milliseconds(text: &str) -> Option<u64> {
    sum(text, |unit| {
        let known = DURATIONS.iter().find(|(name, _)| *name == unit);
        known.map(|(_, ms)| *ms)
    })
}

/// `KB` and `KiB` both mean 1,024 bytes.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    sum(text, |unit| {
        let prefix = unit.strip_suffix('B')?.trim_end_matches('i');
        let prefixes = ["", "K", "M", "G", "T", "P", "E"];
        let power = prefixes.iter().position(|known| *known == prefix)?;
        Some(1024_f64.powi(power as i32))
    })
}

/// Adds up a sequence of numbers with units, such as `1m30s`. `factor` returns the size of a unit.
/// An empty text and a bare `0` both give 0.
fn sum(mut text: &str, factor: impl Fn(&str) -> Option<f64>) -> Option<u64> {
    let mut total = 0.0;
    while !text.is_empty() && text != "0" {
        let (number, rest) = text.split_at(text.find(char::is_alphabetic)?);
        let end = rest.find(|character: char| !character.is_alphabetic());
        let (unit, rest) = rest.split_at(end.unwrap_or(rest.len()));
        total += number.parse::<f64>().ok().filter(|number| *number >= 0.0)? * factor(unit)?;
        text = rest;
    }
    Some(total as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes() {
        let durations = ["", "0", "1m30s", "250ms", "7", "s", "-1s"].map(milliseconds);
        let expected = [Some(0), Some(0), Some(90_000), Some(250), None, None, None];
        assert_eq!(durations, expected);
        let sizes = ["100B", "1.5KB", "2MiB", "1kb"].map(bytes);
        assert_eq!(sizes, [Some(100), Some(1536), Some(2 << 20), None]);
    }
}
