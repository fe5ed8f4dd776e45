//! Turns a *page*, the response of a pod's metrics endpoint, into the samples that a node keeps.
//! The page is decompressed, parsed and relabeled. A series that the relabeling drops does not
//! count towards any limit on series. A *monitor* is a ServiceMonitor or a PodMonitor.

use std::borrow::Cow;
use std::io::Read as _;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;

use crate::Samples;
use crate::exposition::{self, BadPage, ExposedLabels, Format};
use crate::relabel::PageRelabeler;
use crate::wire::Monitored;

/// The size limit of a response's body, both before and after decompression.
pub const MAX_BODY_BYTES: usize = 16 << 20;
const MAX_SERIES: usize = 10_000;

pub struct Response {
    pub content_type: Option<String>,
    pub body: Bytes,
    pub is_gzip: bool,
    /// Whether the response has a length or is chunked, so that a truncation would have been
    /// noticed.
    pub is_complete: bool,
}

/// The pod that has sent a response.
pub struct Origin<'a> {
    /// The pod's namespace, node and name, in the order of [`crate::TARGET_LABELS`].
    pub owner: &'a [String; 3],
    /// Whether any Service selects the pod.
    pub has_services: bool,
    /// The settings of the monitor that selects the endpoint, or `None` if the endpoint is scraped
    /// because of the pod's annotations.
    pub monitored: Option<&'a Monitored>,
}

/// Returns the samples of a response. If a monitor selects the endpoint, `is_late` is called before
/// each series is relabeled, and parsing fails once `is_late` returns true.
///
/// # Errors
/// The page is invalid, a relabeling fails, or a limit is exceeded.
pub fn samples(
    response: &Response,
    origin: &Origin<'_>,
    is_late: impl Fn() -> bool,
) -> Result<Samples, BadPage> {
    let body = decompressed(response)?;
    let format = Format::of(response.content_type.as_deref());
    // A gzip stream ends with a checksum, so decompression would have noticed a truncation.
    let is_complete = response.is_complete || response.is_gzip;
    let Some(monitored) = origin.monitored else {
        if !origin.has_services {
            return exposition::parse(format, &body, is_complete, MAX_SERIES);
        }
        // The label `service` is reserved for the Services that select the pod, so the page's own
        // label of that name becomes `exported_service`.
        let mut export = |name: &str, mut labels: ExposedLabels<'_>| {
            exposition::export(&mut labels, "service");
            exposition::series(name, &labels).map(Some)
        };
        return exposition::parse_with(format, &body, is_complete, MAX_SERIES, &mut export);
    };
    let body_limit = monitored.limits.unwrap_or_default().body_bytes;
    if body_limit > 0 && body.len() as u64 >= body_limit {
        return Err(BadPage(format!(
            "bodySizeLimit exceeded: {body_limit} bytes or more"
        )));
    }
    let relabeler = PageRelabeler::new(monitored, origin.owner).map_err(BadPage)?;
    let mut relabel = |name: &str, labels: ExposedLabels<'_>| {
        if is_late() {
            return Err("metricRelabelings: they take too long for this many series".to_owned());
        }
        relabeler.series(name, &labels)
    };
    let samples = exposition::parse_with(format, &body, is_complete, MAX_SERIES, &mut relabel)?;
    let limit = monitored.sample_limit;
    if limit > 0 && samples.len() as u64 > limit {
        return Err(BadPage(format!(
            "sample limit exceeded: more than {limit} series"
        )));
    }
    Ok(samples)
}

fn decompressed(response: &Response) -> Result<Cow<'_, [u8]>, BadPage> {
    if !response.is_gzip {
        return Ok(Cow::Borrowed(&response.body[..]));
    }
    let mut body = Vec::new();
    MultiGzDecoder::new(&response.body[..])
        .take(MAX_BODY_BYTES as u64 + 1)
        .read_to_end(&mut body)
        .map_err(|error| BadPage(format!("cannot decompress the response: {error}")))?;
    if body.len() > MAX_BODY_BYTES {
        let max_mib = MAX_BODY_BYTES >> 20;
        return Err(BadPage(format!(
            "more than {max_mib} MiB once decompressed"
        )));
    }
    Ok(body.into())
}

#[cfg(test)]
mod tests;
