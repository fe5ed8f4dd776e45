//! The protobuf format: a sequence of length-delimited `io.prometheus.client.MetricFamily`
//! messages.
//!
//! Fields are decoded in place, because `prost` cannot bound its allocations: 4 MB of empty
//! messages would decode to hundreds. Native histograms are skipped, and classic ones become the
//! same series as in the text format. Upstream:
//! github.com/prometheus/client_model/io/prometheus/client/metrics.proto.

use std::borrow::Cow;

use super::{BadPage, Labels, Page, push_label};
use crate::{Series, names};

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

pub(super) fn parse(mut body: &[u8], page: &mut Page) -> Result<(), BadPage> {
    while !body.is_empty() {
        family(delimited(&mut body)?, page)?;
    }
    Ok(())
}

fn family(message: &[u8], page: &mut Page) -> Result<(), BadPage> {
    let mut name = "";
    // Find the name first. It usually precedes the metrics, but protobuf does not guarantee that.
    for field in fields(message) {
        if let (1, field) = field? {
            name = field.text()?;
        }
    }
    if name.is_empty() {
        return Err(invalid("a metric family has no name"));
    }
    if name.len() > Series::LONGEST {
        return Err(BadPage(format!(
            "a name of more than {} bytes",
            Series::LONGEST
        )));
    }
    let name = &names::escaped(name, true);
    for field in fields(message) {
        if let (4, field) = field? {
            metric(name, field.bytes(), page)?;
        }
    }
    Ok(())
}

fn metric(name: &str, message: &[u8], page: &mut Page) -> Result<(), BadPage> {
    let mut labels = Labels::new();
    for field in fields(message) {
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
    for field in fields(message) {
        match field? {
            // Gauge, Counter and Untyped have their value in field 1.
            (2 | 3 | 5, field) => {
                page.add(
                    name,
                    labels.clone(),
                    first(field.bytes(), 1)?.unwrap_or(0.0),
                )?;
            }
            (4, field) => summary(name, &labels, field.bytes(), page)?,
            (7, field) => histogram(name, &labels, field.bytes(), page)?,
            _ => {}
        }
    }
    Ok(())
}

fn summary(name: &str, of: &Labels<'_>, message: &[u8], page: &mut Page) -> Result<(), BadPage> {
    for field in fields(message) {
        if let (3, field) = field? {
            let quantile = first(field.bytes(), 1)?.unwrap_or(0.0);
            let value = first(field.bytes(), 2)?.unwrap_or(0.0);
            page.add(name, with_bound(of, "quantile", quantile), value)?;
        }
    }
    totals(name, of, message, page)
}

fn histogram(name: &str, of: &Labels<'_>, message: &[u8], page: &mut Page) -> Result<(), BadPage> {
    let buckets = format!("{name}_bucket");
    let (mut any, mut has_infinity) = (false, false);
    for field in fields(message) {
        if let (3, field) = field? {
            let bound = first(field.bytes(), 2)?.unwrap_or(0.0);
            let counted = match first(field.bytes(), 4)? {
                Some(counted) => counted,
                None => first(field.bytes(), 1)?.unwrap_or(0.0),
            };
            page.add(&buckets, with_bound(of, "le", bound), counted)?;
            (any, has_infinity) = (true, has_infinity || bound == f64::INFINITY);
        }
    }
    if any && !has_infinity {
        let counted = count(message)?;
        page.add(&buckets, with_bound(of, "le", f64::INFINITY), counted)?;
    }
    totals(name, of, message, page)
}

fn totals(name: &str, of: &Labels<'_>, message: &[u8], page: &mut Page) -> Result<(), BadPage> {
    let sum = first(message, 2)?.unwrap_or(0.0);
    page.add(&format!("{name}_count"), of.clone(), count(message)?)?;
    page.add(&format!("{name}_sum"), of.clone(), sum)
}

/// Returns `sample_count_float` if it is set, and otherwise `sample_count`.
fn count(message: &[u8]) -> Result<f64, BadPage> {
    match first(message, 4)? {
        Some(counted) if counted > 0.0 => Ok(counted),
        _ => Ok(first(message, 1)?.unwrap_or(0.0)),
    }
}

fn with_bound<'a>(labels: &Labels<'a>, name: &'static str, bound: f64) -> Labels<'a> {
    let text = if bound == f64::INFINITY {
        Cow::from("+Inf")
    } else if bound.fract() == 0.0 && bound.abs() < 1e15 {
        // Format the bound as client libraries do since OpenMetrics: `le="1.0"`.
        format!("{bound:.1}").into()
    } else {
        bound.to_string().into()
    };
    let mut labels = labels.clone();
    labels.push((name.into(), text));
    labels
}

fn first(message: &[u8], wanted: u64) -> Result<Option<f64>, BadPage> {
    for field in fields(message) {
        let (number, field) = field?;
        if number == wanted {
            return Ok(Some(field.number()));
        }
    }
    Ok(None)
}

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
