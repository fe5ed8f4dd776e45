//! Parses a *page*, the response of a pod's metrics endpoint. Its content type selects Prometheus'
//! text format, OpenMetrics or protobuf.
//!
//! Parsing is strict, and all or nothing. Any error discards the whole page, because a missing
//! value only pauses an autoscaler, whereas a wrong one makes it scale. Timestamps are validated
//! but ignored: a pod's clock may be wrong, so the node's is used.

pub(crate) mod protobuf;
mod text;

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::{NAME, Series, TARGET_LABELS};

/// The `Accept` header of a scrape.
pub const ACCEPT: &str = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,\
    application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited;q=0.3,*/*;q=0.1";

/// The limit on the names and labels of all samples of a page, including repeated ones. Protobuf
/// states labels once for many samples, so the page's size alone would not bound the memory and
/// time of parsing.
pub const MOST_BYTES: usize = 8 << 20;
/// The most labels of one series.
const MOST_LABELS: usize = 1024;
/// The length limit of an error message, which may quote the page.
const MAX_MESSAGE: usize = 512;

/// Why a page was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadPage(pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    OpenMetrics,
    Protobuf,
}

impl Format {
    /// Any unknown content type is parsed as text, which simple servers send under many types.
    pub fn of(content_type: Option<&str>) -> Self {
        let mut parts = content_type.unwrap_or_default().split(';').map(str::trim);
        match parts.next().unwrap_or_default() {
            "application/openmetrics-text" => Self::OpenMetrics,
            "application/vnd.google.protobuf" => Self::Protobuf,
            _ => Self::Text,
        }
    }
}

/// Parses a page of at most `most` series.
///
/// `whole` is true if HTTP framing proves that the body is complete. Otherwise a text page must end
/// with a newline, since a pod that was killed while writing could have sent half a number.
///
/// # Errors
/// The first problem, with its line.
pub fn parse(
    format: Format,
    body: &[u8],
    whole: bool,
    most: usize,
) -> Result<HashMap<Series, f64>, BadPage> {
    let mut page = Page {
        samples: HashMap::new(),
        most,
        bytes: 0,
    };
    match format {
        Format::Protobuf => protobuf::parse(body, &mut page),
        Format::Text | Format::OpenMetrics => {
            text::parse(body, format == Format::OpenMetrics, whole, &mut page)
        }
    }
    .map_err(|BadPage(why)| BadPage(why[..why.floor_char_boundary(MAX_MESSAGE)].to_owned()))?;
    Ok(page.samples)
}

type Labels<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

struct Page {
    samples: HashMap<Series, f64>,
    most: usize,
    /// The bytes so far that count toward [`MOST_BYTES`].
    bytes: usize,
}

impl Page {
    fn add(&mut self, name: &str, mut labels: Labels<'_>, value: f64) -> Result<(), BadPage> {
        let size = labels
            .iter()
            .map(|(label, value)| label.len() + value.len() + 4);
        self.bytes += name.len() + 2 + size.sum::<usize>();
        if self.bytes > MOST_BYTES {
            let most = MOST_BYTES >> 20;
            return Err(BadPage(format!("more than {most} MiB of names and labels")));
        }
        // A label with an empty value is the same as no label.
        labels.retain(|(_, value)| !value.is_empty());
        let invalid = || {
            BadPage(format!(
                "series {name} has a label twice, or one of more than {} bytes",
                Series::LONGEST
            ))
        };
        labels.sort_unstable();
        if labels.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(invalid());
        }
        for index in 0..labels.len() {
            if TARGET_LABELS.contains(&&*labels[index].0) {
                labels[index].0 = exported(&labels, &labels[index].0).into();
            } else if labels[index].0 == NAME {
                return Err(BadPage(format!("label {NAME} is reserved")));
            }
        }
        let pairs = labels.iter().map(|(k, v)| (&**k, &**v)).collect();
        let series = Series::new(name, pairs).ok_or_else(invalid)?;
        let full = self.samples.len() >= self.most;
        match self.samples.entry(series) {
            Entry::Occupied(there) if same(*there.get(), value) => Ok(()),
            Entry::Occupied(there) => Err(BadPage(format!(
                "series {} appears twice, with different values",
                there.key()
            ))),
            Entry::Vacant(_) if full => Err(BadPage(format!("more than {} series", self.most))),
            Entry::Vacant(free) => {
                free.insert(value);
                Ok(())
            }
        }
    }
}

fn push_label<'a>(
    labels: &mut Labels<'a>,
    name: Cow<'a, str>,
    value: Cow<'a, str>,
) -> Result<(), BadPage> {
    if labels.len() >= MOST_LABELS {
        return Err(BadPage(format!(
            "a series has more than {MOST_LABELS} labels"
        )));
    }
    labels.push((name, value));
    Ok(())
}

/// Returns the first unused name of `exported_<name>`, `exported_exported_<name>`, ...
fn exported(labels: &Labels<'_>, name: &str) -> String {
    let mut free = format!("exported_{name}");
    while labels.iter().any(|(taken, _)| *taken == free) {
        free.insert_str(0, "exported_");
    }
    free
}

fn same(one: f64, other: f64) -> bool {
    one == other || (one.is_nan() && other.is_nan())
}

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod tests;
