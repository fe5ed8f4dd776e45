//! Parses a *page* (the response of a metrics endpoint) in Prometheus' protobuf format: a sequence
//! of length-delimited `io.prometheus.client.MetricFamily` messages.
//!
//! Fields are decoded in place, because `prost` cannot bound its allocations: 4 MB of empty
//! messages would need hundreds of megabytes. Native histograms are skipped, and classic histograms
//! become the same series as in the text format. The constants for field numbers follow
//! github.com/prometheus/client_model/io/prometheus/client/metrics.proto.

use super::{BadPage, ExposedLabels, Page, TimestampedSample, push_label};
use crate::{MetricType, Series, names};

// The fields of a `MetricFamily`.
const FAMILY_NAME: u64 = 1;
const FAMILY_TYPE: u64 = 3;
const FAMILY_METRIC: u64 = 4;

// The fields of a `Metric`. It has one of the five that are named after a type of metric.
const METRIC_LABEL: u64 = 1;
const METRIC_GAUGE: u64 = 2;
const METRIC_COUNTER: u64 = 3;
const METRIC_SUMMARY: u64 = 4;
const METRIC_UNTYPED: u64 = 5;
const METRIC_TIMESTAMP: u64 = 6;
const METRIC_HISTOGRAM: u64 = 7;

// The fields of a `LabelPair`.
const LABEL_NAME: u64 = 1;
const LABEL_VALUE: u64 = 2;

// The field of a `Gauge`, a `Counter` and an `Untyped`.
const SINGLE_VALUE: u64 = 1;

// The fields of a `Summary` and a `Histogram`. A `Bucket` has the same two count fields.
const COUNT: u64 = 1;
const SUM: u64 = 2;
const SUMMARY_QUANTILE: u64 = 3;
const HISTOGRAM_BUCKET: u64 = 3;
const FLOAT_COUNT: u64 = 4;

// The fields of a `Quantile` and a `Bucket`.
const QUANTILE_FRACTION: u64 = 1;
const QUANTILE_VALUE: u64 = 2;
const BUCKET_UPPER_BOUND: u64 = 2;

/// The value of `MetricFamily.type` for a histogram whose bucket counts can decrease.
const GAUGE_HISTOGRAM: u64 = 5;

#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    Integer(u64),
    Double(f64),
    Bytes(&'a [u8]),
}

impl<'a> Field<'a> {
    fn text(self) -> Result<&'a str, BadPage> {
        std::str::from_utf8(self.bytes()).map_err(|_| invalid("a name is not valid UTF-8"))
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            _ => &[],
        }
    }

    fn float(self) -> f64 {
        match self {
            #[allow(clippy::cast_precision_loss)]
            Self::Integer(number) => number as f64,
            Self::Double(number) => number,
            Self::Bytes(_) => 0.0,
        }
    }
}

fn invalid(what: &str) -> BadPage {
    BadPage(format!("invalid protobuf metrics: {what}"))
}

pub(super) fn parse(mut body: &[u8], page: &mut Page<'_>) -> Result<(), BadPage> {
    while !body.is_empty() {
        parse_family(delimited(&mut body)?, page)?;
    }
    Ok(())
}

fn parse_family(message: &[u8], page: &mut Page<'_>) -> Result<(), BadPage> {
    let (mut name, mut histogram_type) = ("", MetricType::Histogram);
    // Find the name first. It usually precedes the metrics, but protobuf does not guarantee that.
    for field in fields(message) {
        match field? {
            (FAMILY_NAME, field) => name = field.text()?,
            (FAMILY_TYPE, Field::Integer(GAUGE_HISTOGRAM)) => histogram_type = MetricType::Gauge,
            _ => {}
        }
    }
    if name.is_empty() {
        return Err(invalid("a metric family has no name"));
    }
    if name.len() > Series::MAX_STRING_BYTES {
        return Err(BadPage(format!(
            "a name of more than {} bytes",
            Series::MAX_STRING_BYTES
        )));
    }
    let allow_colons = true;
    let name = &names::escaped(name, allow_colons);
    for field in fields(message) {
        if let (FAMILY_METRIC, field) = field? {
            Metric::read(name, field.bytes())?.add_to(page, histogram_type)?;
        }
    }
    Ok(())
}

/// A `Metric` message, which holds either a single sample or all samples of one summary or
/// histogram.
struct Metric<'a> {
    name: &'a str,
    labels: ExposedLabels<'a>,
    timestamp: Option<f64>,
    message: &'a [u8],
}

impl<'a> Metric<'a> {
    fn read(name: &'a str, message: &'a [u8]) -> Result<Self, BadPage> {
        let mut labels = ExposedLabels::new();
        for field in fields(message) {
            if let (METRIC_LABEL, field) = field? {
                let (mut label, mut value) = ("", "");
                for part in fields(field.bytes()) {
                    match part? {
                        (LABEL_NAME, part) => label = part.text()?,
                        (LABEL_VALUE, part) => value = part.text()?,
                        _ => {}
                    }
                }
                let allow_colons = false;
                push_label(
                    &mut labels,
                    names::escaped(label, allow_colons),
                    value.into(),
                )?;
            }
        }
        Ok(Self {
            name,
            labels,
            timestamp: numeric_field(message, METRIC_TIMESTAMP)?.filter(|time| *time != 0.0),
            message,
        })
    }

    /// Adds the metric's samples to `page`. A summary or a histogram gives several, such as `x_sum`
    /// and `x_bucket{le="1.0"}`. `histogram_type` is `Gauge` if the family is a gauge histogram.
    fn add_to(&self, page: &mut Page<'_>, histogram_type: MetricType) -> Result<(), BadPage> {
        for field in fields(self.message) {
            let (number, field) = field?;
            let metric_type = match number {
                METRIC_GAUGE => MetricType::Gauge,
                METRIC_COUNTER => MetricType::Counter,
                METRIC_SUMMARY => MetricType::Summary,
                METRIC_UNTYPED => MetricType::Unknown,
                METRIC_HISTOGRAM => histogram_type,
                _ => continue,
            };
            let mut add = |suffix: &str, bound: Option<(&'static str, f64)>, value: f64| {
                let mut labels = self.labels.clone();
                labels
                    .extend(bound.map(|(label, bound)| (label.into(), format_bound(bound).into())));
                let sample = TimestampedSample::new(value, metric_type, self.timestamp);
                page.add(&format!("{}{suffix}", self.name), labels, sample)
            };
            match number {
                METRIC_SUMMARY => add_summary(field.bytes(), &mut add)?,
                METRIC_HISTOGRAM => add_histogram(field.bytes(), &mut add)?,
                _ => add("", None, float_or_zero(field.bytes(), SINGLE_VALUE)?)?,
            }
        }
        Ok(())
    }
}

/// Adds a sample, given the suffix of its name, its `le` or `quantile`, and its value.
type Add<'a> = &'a mut dyn FnMut(&str, Option<(&'static str, f64)>, f64) -> Result<(), BadPage>;

fn add_summary(message: &[u8], add: Add<'_>) -> Result<(), BadPage> {
    for field in fields(message) {
        if let (SUMMARY_QUANTILE, quantile) = field? {
            let fraction = float_or_zero(quantile.bytes(), QUANTILE_FRACTION)?;
            let value = float_or_zero(quantile.bytes(), QUANTILE_VALUE)?;
            add("", Some(("quantile", fraction)), value)?;
        }
    }
    add("_count", None, float_or_zero(message, COUNT)?)?;
    add("_sum", None, float_or_zero(message, SUM)?)
}

fn add_histogram(message: &[u8], add: Add<'_>) -> Result<(), BadPage> {
    for field in fields(message) {
        if let (HISTOGRAM_BUCKET, bucket) = field? {
            let bound = float_or_zero(bucket.bytes(), BUCKET_UPPER_BOUND)?;
            add("_bucket", Some(("le", bound)), count(bucket.bytes())?)?;
        }
    }
    // A page may omit the `+Inf` bucket, so always add it. If the page already had that bucket,
    // `add` drops the duplicate.
    add("_bucket", Some(("le", f64::INFINITY)), count(message)?)?;
    add("_count", None, count(message)?)?;
    add("_sum", None, float_or_zero(message, SUM)?)
}

/// Returns the count of a histogram or a bucket: the float count if it is set, or else the integer
/// count.
fn count(message: &[u8]) -> Result<f64, BadPage> {
    match numeric_field(message, FLOAT_COUNT)? {
        Some(counted) if counted > 0.0 => Ok(counted),
        _ => float_or_zero(message, COUNT),
    }
}

/// Formats a bound as Prometheus does: `0.5`, `1.0`, `1e+06`, `+Inf`.
fn format_bound(bound: f64) -> String {
    let scientific = format!("{bound:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        // Only infinities and NaN are formatted without an exponent.
        return format!("{bound:+}").replace("inf", "Inf");
    };
    match exponent.parse::<i32>().unwrap_or_default() {
        -4..6 => format!("{bound:?}"),
        exponent => format!("{digits}e{exponent:+03}"),
    }
}

/// Returns the value of the first field with the number `wanted`, as a float.
fn numeric_field(message: &[u8], wanted: u64) -> Result<Option<f64>, BadPage> {
    for field in fields(message) {
        let (number, field) = field?;
        if number == wanted {
            return Ok(Some(field.float()));
        }
    }
    Ok(None)
}

/// Like [`numeric_field`], but an absent field has protobuf's default value.
fn float_or_zero(message: &[u8], wanted: u64) -> Result<f64, BadPage> {
    Ok(numeric_field(message, wanted)?.unwrap_or(0.0))
}

/// Iterates over the fields of a message, each with its number. It stops after the first error.
pub(crate) fn fields(
    mut message: &[u8],
) -> impl Iterator<Item = Result<(u64, Field<'_>), BadPage>> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let field = read_field(&mut message);
        if field.is_err() {
            message = &[];
        }
        Some(field)
    })
}

fn read_field<'a>(message: &mut &'a [u8]) -> Result<(u64, Field<'a>), BadPage> {
    // The key's low three bits are the wire type, and the other bits are the field's number.
    let key = varint(message)?;
    let field = match key & 7 {
        0 => Field::Integer(varint(message)?),
        1 => Field::Double(f64::from_le_bytes(fixed(message)?)),
        2 => Field::Bytes(delimited(message)?),
        5 => Field::Double(f32::from_le_bytes(fixed(message)?).into()),
        _ => return Err(invalid("unknown wire type")),
    };
    Ok((key >> 3, field))
}

fn delimited<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], BadPage> {
    let length = usize::try_from(varint(rest)?).unwrap_or(usize::MAX);
    let (message, after) = rest
        .split_at_checked(length)
        .ok_or_else(|| invalid("the message is truncated"))?;
    *rest = after;
    Ok(message)
}

fn fixed<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BadPage> {
    let (bytes, after) = rest
        .split_first_chunk::<N>()
        .ok_or_else(|| invalid("the message is truncated"))?;
    *rest = after;
    Ok(*bytes)
}

fn varint(rest: &mut &[u8]) -> Result<u64, BadPage> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest
            .split_first()
            .ok_or_else(|| invalid("the message is truncated"))?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(invalid("a varint is not terminated"))
}
