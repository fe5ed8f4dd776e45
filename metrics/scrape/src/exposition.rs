//! Parses a *page*, the response of a pod's metrics endpoint. Its content type selects Prometheus'
//! text format, OpenMetrics or protobuf.
//!
//! An error discards the whole page, as in Prometheus. The timestamps in a page are not stored,
//! because a pod's clock may be wrong. They only decide which sample is kept if a page has the same
//! series more than once.
//!
//! The modules `text` and `protobuf` read the syntax, and pass each sample to `Page::add`. That
//! function validates the labels, applies the caller's relabeling, and enforces the limits.

pub(crate) mod protobuf;
mod text;

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::{MetricType, NAME, Sample, Samples, Series, TARGET_LABELS};

/// The `Accept` header of a scrape.
pub const ACCEPT: &str = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,\
    application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited;q=0.3,*/*;q=0.1";

/// The limit on the total size of the names and labels of the series that are kept from one page.
pub const MAX_KEPT_BYTES: usize = 8 << 20;
/// The limit on the total size of the names and labels of all samples in a page, including repeated
/// and dropped ones. In protobuf, many samples can share one copy of their labels, so the size of
/// the page alone would not bound the time that parsing takes.
const MAX_PARSED_BYTES: usize = 32 << 20;
/// The maximum number of labels of one series.
const MAX_LABELS: usize = 1024;
/// The length limit of an error message, which may quote the page.
const MAX_ERROR_BYTES: usize = 512;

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
    /// Any unknown content type is parsed as text, because simple servers send the text format
    /// under many content types.
    pub fn of(content_type: Option<&str>) -> Self {
        let mut parts = content_type.unwrap_or_default().split(';').map(str::trim);
        match parts.next().unwrap_or_default().to_lowercase().as_str() {
            "application/openmetrics-text" => Self::OpenMetrics,
            "application/vnd.google.protobuf" => Self::Protobuf,
            _ => Self::Text,
        }
    }
}

/// Parses a page, which may have at most `max_series` series.
///
/// `is_complete` is true if HTTP framing proves that the body is complete. Otherwise a text page
/// must end with a newline, since a pod that was killed while writing could have sent half a
/// number.
///
/// # Errors
/// The page is invalid. The error describes the first problem, and in a text page its line.
pub fn parse(
    format: Format,
    body: &[u8],
    is_complete: bool,
    max_series: usize,
) -> Result<Samples, BadPage> {
    let mut keep = |name: &str, labels: ExposedLabels<'_>| series(name, &labels).map(Some);
    parse_with(format, body, is_complete, max_series, &mut keep)
}

/// The labels of a sample as the pod exposed them, before any relabeling. Values may be empty.
pub type ExposedLabels<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// Maps a sample's name and labels to its series, or to `None` to drop it.
type Relabel<'a> = &'a mut dyn FnMut(&str, ExposedLabels<'_>) -> Result<Option<Series>, String>;

/// Like [`parse`], but only the series that `relabel` returns are kept and count toward the limits.
pub(crate) fn parse_with(
    format: Format,
    body: &[u8],
    is_complete: bool,
    max_series: usize,
    relabel: Relabel<'_>,
) -> Result<Samples, BadPage> {
    let mut page = Page {
        samples: HashMap::new(),
        relabel,
        max_series,
        parsed_bytes: 0,
        kept_bytes: 0,
    };
    let parsed = match format {
        Format::Protobuf => protobuf::parse(body, &mut page),
        Format::Text | Format::OpenMetrics => {
            text::parse(body, format == Format::OpenMetrics, is_complete, &mut page)
        }
    };
    if let Err(BadPage(why)) = parsed {
        let end = why.floor_char_boundary(MAX_ERROR_BYTES);
        return Err(BadPage(why[..end].to_owned()));
    }
    let samples = page.samples.into_iter();
    Ok(samples
        .map(|(series, kept)| (series, kept.sample))
        .collect())
}

/// A sample with its timestamp, in whatever unit the page's format uses.
#[derive(Clone, Copy)]
struct TimestampedSample {
    sample: Sample,
    timestamp: f64,
}

impl TimestampedSample {
    /// A sample without a timestamp is newer than any that has one.
    fn new(value: f64, metric_type: MetricType, timestamp: Option<f64>) -> Self {
        // Prometheus marks a stale series with a special NaN. Replace any NaN from the page with
        // the ordinary one, so that it cannot be mistaken for that marker.
        let value = if value.is_nan() { f64::NAN } else { value };
        Self {
            sample: Sample { value, metric_type },
            timestamp: timestamp.unwrap_or(f64::INFINITY),
        }
    }
}

/// The samples that have been parsed from a page so far, and the counters for its limits.
struct Page<'a> {
    samples: HashMap<Series, TimestampedSample>,
    relabel: Relabel<'a>,
    max_series: usize,
    parsed_bytes: usize,
    kept_bytes: usize,
}

impl Page<'_> {
    /// Adds a sample. If the page already has a sample of the same series, the one with the newer
    /// timestamp is kept, and on a tie the earlier one in the page.
    fn add(
        &mut self,
        name: &str,
        mut labels: ExposedLabels<'_>,
        new: TimestampedSample,
    ) -> Result<(), BadPage> {
        let too_large =
            |most: usize| BadPage(format!("more than {} MiB of names and labels", most >> 20));
        self.parsed_bytes += parsed_size(name, &labels);
        if self.parsed_bytes > MAX_PARSED_BYTES {
            return Err(too_large(MAX_PARSED_BYTES));
        }
        sort_and_drop_empty_duplicates(&mut labels);
        let has_duplicate_label = labels.windows(2).any(|pair| pair[0].0 == pair[1].0);
        if has_duplicate_label {
            return Err(BadPage(format!("series {name} has a label twice")));
        }
        if has_label(&labels, NAME) {
            return Err(BadPage(format!("label {NAME} is reserved")));
        }
        // The node sets `namespace`, `node` and `pod` itself, so the page's labels of these names
        // get the prefix `exported_`.
        for label in TARGET_LABELS {
            export(&mut labels, label);
        }
        let Some(series) = (self.relabel)(name, labels).map_err(BadPage)? else {
            return Ok(());
        };
        let is_full = self.samples.len() >= self.max_series;
        match self.samples.entry(series) {
            Entry::Occupied(mut kept) if new.timestamp > kept.get().timestamp => {
                kept.insert(new);
            }
            Entry::Occupied(_) => {}
            Entry::Vacant(_) if is_full => {
                return Err(BadPage(format!("more than {} series", self.max_series)));
            }
            Entry::Vacant(free) => {
                self.kept_bytes += free.key().size();
                free.insert(new);
            }
        }
        if self.kept_bytes > MAX_KEPT_BYTES {
            return Err(too_large(MAX_KEPT_BYTES));
        }
        Ok(())
    }
}

/// The size of a sample's name and labels. As in a stored series, each string counts with 2 bytes
/// for its length.
fn parsed_size(name: &str, labels: &ExposedLabels<'_>) -> usize {
    let stored_size = |text: &str| text.len() + 2;
    let label_sizes = labels
        .iter()
        .map(|(label, value)| stored_size(label) + stored_size(value));
    stored_size(name) + label_sizes.sum::<usize>()
}

/// Sorts the labels by name. A label with an empty value is dropped if its name occurs again.
fn sort_and_drop_empty_duplicates(labels: &mut ExposedLabels<'_>) {
    // The values are sorted in descending order, so that an empty value is the last for its name.
    labels.sort_unstable_by(|(name_a, value_a), (name_b, value_b)| {
        name_a.cmp(name_b).then(value_b.cmp(value_a))
    });
    labels
        .dedup_by(|(name, value), (previous_name, _)| *name == *previous_name && value.is_empty());
}

/// Builds a series. A label with an empty value is the same as no label.
pub(crate) fn series(name: &str, labels: &ExposedLabels<'_>) -> Result<Series, String> {
    let pairs = labels.iter().map(|(label, value)| (&**label, &**value));
    let pairs = pairs.filter(|(_, value)| !value.is_empty()).collect();
    Series::new(name, pairs).ok_or_else(|| {
        let most = Series::MAX_STRING_BYTES;
        format!("series {name:.100} has a name or a label of more than {most} bytes")
    })
}

fn push_label<'a>(
    labels: &mut ExposedLabels<'a>,
    name: Cow<'a, str>,
    value: Cow<'a, str>,
) -> Result<(), BadPage> {
    if labels.len() >= MAX_LABELS {
        return Err(BadPage(format!(
            "a series has more than {MAX_LABELS} labels"
        )));
    }
    labels.push((name, value));
    Ok(())
}

fn has_label(labels: &ExposedLabels<'_>, name: &str) -> bool {
    labels
        .iter()
        .any(|(label, value)| label == name && !value.is_empty())
}

/// Renames a label to the first unused of `exported_<name>`, `exported_exported_<name>`, ...
pub(crate) fn export(labels: &mut ExposedLabels<'_>, name: &str) {
    if !has_label(labels, name) {
        return;
    }
    let mut new_name = format!("exported_{name}");
    while has_label(labels, &new_name) {
        new_name.insert_str(0, "exported_");
    }
    // The new name may still occur with an empty value, which `has_label` ignores.
    labels.retain(|(label, _)| *label != new_name);
    if let Some((label, _)) = labels.iter_mut().find(|(label, _)| label == name) {
        *label = new_name.into();
    }
}

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod tests;
