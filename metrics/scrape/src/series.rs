//! A compact encoding of a time series' name and labels, since a node holds up to 100,000 series.

use std::fmt;

use bytes::{BufMut, Bytes};

/// The name, followed by each label's name and value. Each string is prefixed with its length as a
/// `u16`. Labels are sorted by name, so equal series have equal bytes.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Series(Bytes);

impl Series {
    /// The length limit of a name or value, in bytes.
    pub const MAX_STRING_BYTES: usize = 4096;

    /// Returns `None` if a string is longer than [`Self::MAX_STRING_BYTES`], or a label occurs
    /// twice.
    pub fn new<'a>(name: &'a str, mut labels: Vec<(&'a str, &'a str)>) -> Option<Self> {
        labels.sort_unstable_by_key(|(name, _)| *name);
        if labels.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        let strings = || std::iter::once(name).chain(labels.iter().flat_map(|(k, v)| [*k, *v]));
        if strings().any(|text| text.len() > Self::MAX_STRING_BYTES) {
            return None;
        }
        let mut out = Vec::with_capacity(strings().map(|text| text.len() + 2).sum());
        for text in strings() {
            // The length was checked above.
            out.put_u16(u16::try_from(text.len()).unwrap_or_default());
            out.put_slice(text.as_bytes());
        }
        Some(Self(out.into()))
    }

    /// Validates bytes from another process. Returns `None` if they are not a series.
    pub fn from_wire(bytes: Bytes) -> Option<Self> {
        let mut rest = &bytes[..];
        let mut strings = 0;
        while !rest.is_empty() {
            let length = usize::from(u16::from_be_bytes([rest[0], *rest.get(1)?]));
            std::str::from_utf8(rest.get(2..2 + length)?).ok()?;
            rest = &rest[2 + length..];
            strings += 1;
        }
        // One name and two strings for each label make an odd number.
        (strings % 2 == 1).then_some(Self(bytes))
    }

    pub fn to_wire(&self) -> Bytes {
        self.0.clone()
    }

    /// The length of the encoding in bytes.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    pub fn name(&self) -> &str {
        self.strings().next().unwrap_or_default()
    }

    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut strings = self.strings().skip(1);
        std::iter::from_fn(move || Some((strings.next()?, strings.next()?)))
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels()
            .find_map(|(key, value)| (key == name).then_some(value))
    }

    fn strings(&self) -> impl Iterator<Item = &str> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let length = usize::from(u16::from_be_bytes([*rest.first()?, *rest.get(1)?]));
            let text = rest.get(2..2 + length)?;
            rest = &rest[2 + length..];
            // Both constructors ensure valid UTF-8.
            Some(std::str::from_utf8(text).unwrap_or_default())
        })
    }
}

/// Formats the series as Prometheus does: `name{label="value"}`.
impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        let mut labels = self.labels().peekable();
        if labels.peek().is_none() {
            return Ok(());
        }
        f.write_str("{")?;
        for (index, (name, value)) in labels.enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{name}={value:?}")?;
        }
        f.write_str("}")
    }
}

impl fmt::Debug for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn label_order_is_ignored_and_duplicate_or_long_labels_are_rejected() {
        let series = Series::new("up", vec![("b", "2"), ("a", "1")]).unwrap();
        assert_eq!(
            series,
            Series::new("up", vec![("a", "1"), ("b", "2")]).unwrap()
        );
        assert_eq!(series.to_string(), r#"up{a="1",b="2"}"#);
        assert_eq!((series.label("b"), series.label("c")), (Some("2"), None));
        assert!(Series::new("up", vec![("a", "1"), ("a", "1")]).is_none());
        assert!(Series::new("up", vec![("a", &"x".repeat(4097))]).is_none());
    }

    #[test]
    fn series_round_trip_and_corrupt_bytes_cause_no_panic() {
        let random = &mut StdRng::seed_from_u64(1);
        for _ in 0..300 {
            let mut text = || -> String {
                let length = random.random_range(0..12);
                (0..length).map(|_| random.random::<char>()).collect()
            };
            let (name, labels) = (text(), [(); 4].map(|()| (text(), text())));
            let pairs = labels
                .iter()
                .map(|(k, v)| (k.as_str(), v.as_str()))
                .collect();
            let Some(series) = Series::new(&name, pairs) else {
                continue;
            };
            let decoded = Series::from_wire(series.to_wire()).unwrap();
            assert_eq!(
                (decoded.name(), decoded.labels().count()),
                (name.as_str(), 4)
            );
            for (name, value) in &labels {
                assert_eq!(decoded.label(name), Some(value.as_str()));
            }
            let mut broken = series.to_wire().to_vec();
            let at = random.random_range(0..broken.len());
            broken[at] = random.random();
            if let Some(read) = Series::from_wire(broken.into()) {
                let _ = read.to_string();
            }
        }
    }
}
