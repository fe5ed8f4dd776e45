//! Parses a *page* (the response of a metrics endpoint) in Prometheus' protobuf format: a sequence
//! of length-delimited `io.prometheus.client.MetricFamily` messages.
//!
//! Fields are decoded in place, because `prost` cannot bound its allocations: 4 MB of empty
//! messages would need hundreds of megabytes. Native histograms are skipped, and classic histograms
//! become the same series as in the text format. The field numbers are those of
//! github.com/prometheus/client_model/io/prometheus/client/metrics.proto.

use super::{BadPage, ExposedLabels, Page, TimestampedSample, push_label};
use crate::{MetricType, Series, names};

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

    fn number(self) -> f64 {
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
            // Field 1 is the name, and field 3 the type.
            (1, field) => name = field.text()?,
            (3, Field::Integer(GAUGE_HISTOGRAM)) => histogram_type = MetricType::Gauge,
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
    let name = &names::escaped(name, true);
    for field in fields(message) {
        // Field 4 is one `Metric`.
        if let (4, field) = field? {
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
            // Field 1 is a label, with its name and its value.
            if let (1, field) = field? {
                let (mut label, mut value) = ("", "");
                for part in fields(field.bytes()) {
                    match part? {
                        (1, part) => label = part.text()?,
                        (2, part) => value = part.text()?,
                        _ => {}
                    }
                }
                push_label(&mut labels, names::escaped(label, false), value.into())?;
            }
        }
        Ok(Self {
            name,
            labels,
            timestamp: numeric_field(message, 6)?.filter(|time| *time != 0.0),
            message,
        })
    }

    fn add_to(&self, page: &mut Page<'_>, histogram_type: MetricType) -> Result<(), BadPage> {
        for field in fields(self.message) {
            let (number, field) = field?;
            let metric_type = match number {
                2 => MetricType::Gauge,
                3 => MetricType::Counter,
                4 => MetricType::Summary,
                5 => MetricType::Unknown,
                7 => histogram_type,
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
                4 => summary(field.bytes(), &mut add)?,
                7 => histogram(field.bytes(), &mut add)?,
                _ => add("", None, numeric_field(field.bytes(), 1)?.unwrap_or(0.0))?,
            }
        }
        Ok(())
    }
}

/// Adds a sample, given the suffix of its name, its `le` or `quantile`, and its value.
type Add<'a> = &'a mut dyn FnMut(&str, Option<(&'static str, f64)>, f64) -> Result<(), BadPage>;

/// Adds the samples of a `Summary`, whose fields are the count (1), the sum (2) and the quantiles
/// (3).
fn summary(message: &[u8], add: Add<'_>) -> Result<(), BadPage> {
    for field in fields(message) {
        if let (3, field) = field? {
            let quantile = numeric_field(field.bytes(), 1)?.unwrap_or(0.0);
            let value = numeric_field(field.bytes(), 2)?.unwrap_or(0.0);
            add("", Some(("quantile", quantile)), value)?;
        }
    }
    add("_count", None, numeric_field(message, 1)?.unwrap_or(0.0))?;
    add("_sum", None, numeric_field(message, 2)?.unwrap_or(0.0))
}

/// Adds the samples of a `Histogram`. Field 2 is the sum, and field 3 a bucket, whose own field 2
/// is its upper bound.
fn histogram(message: &[u8], add: Add<'_>) -> Result<(), BadPage> {
    for field in fields(message) {
        if let (3, field) = field? {
            let bound = numeric_field(field.bytes(), 2)?.unwrap_or(0.0);
            add("_bucket", Some(("le", bound)), count(field.bytes())?)?;
        }
    }
    // A page may omit the `+Inf` bucket, so always add it. If the page already had that bucket,
    // `add` drops the duplicate.
    add("_bucket", Some(("le", f64::INFINITY)), count(message)?)?;
    add("_count", None, count(message)?)?;
    add("_sum", None, numeric_field(message, 2)?.unwrap_or(0.0))
}

/// Returns the count of a histogram or a bucket. Both messages have a float count (field 4), which
/// is used if it is set, and an integer count (field 1).
fn count(message: &[u8]) -> Result<f64, BadPage> {
    match numeric_field(message, 4)? {
        Some(counted) if counted > 0.0 => Ok(counted),
        _ => Ok(numeric_field(message, 1)?.unwrap_or(0.0)),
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
            return Ok(Some(field.number()));
        }
    }
    Ok(None)
}

/// Iterates over the fields of a message, each with its number. It stops after the first error.
pub(crate) fn fields(
    mut message: &[u8],
) -> impl Iterator<Item = Result<(u64, Field<'_>), BadPage>> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let field = field(&mut message);
        if field.is_err() {
            message = &[];
        }
        Some(field)
    })
}

fn field<'a>(message: &mut &'a [u8]) -> Result<(u64, Field<'a>), BadPage> {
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
