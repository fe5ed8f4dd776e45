//! Sends signed GET requests to the S3 bucket of a repository, and learns the bucket's region from
//! the responses. It never writes to the bucket, and follows no redirect.

use std::cell::OnceCell;
use std::time::Duration;

use caravel_backup::job::{Repository, S3_VARIABLES};
use caravel_http::{Roots, Tls};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use rusty_s3::Method;

use crate::context::{Control, POLL};

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a signed URL is valid. This equals the clock skew that S3 allows.
const VALID_SECONDS: u64 = 900;
const MAX_XML: usize = 1 << 20;
const DEFAULT_REGION: &str = "us-east-1";
const MAX_REGION_BYTES: usize = 63;

pub(crate) struct Bucket<'a> {
    repository: &'a Repository,
    control: &'a Control,
    url: Url,
    /// The repository's folder in the bucket, without a slash at either end.
    pub folder: String,
    /// The first region that a response has named. Later requests are signed for it.
    reported_region: OnceCell<String>,
}

struct Response {
    region_header: Option<String>,
    body: String,
}

impl<'a> Bucket<'a> {
    /// `base` is `https://HOST/BUCKET/PREFIX`. The repository is below it, at `repository.claim`,
    /// which is `NAMESPACE/CLAIM`.
    pub fn new(repository: &'a Repository, base: &str, control: &'a Control) -> Option<Self> {
        let mut url = Url::parse(&format!("{base}/{}", repository.claim)).ok()?;
        // `Url` reads a backslash as a slash, and restic does not.
        if base.contains('\\') || !matches!(url.scheme(), "http" | "https") {
            return None;
        }
        let path = percent_decode_str(url.path())
            .decode_utf8()
            .ok()?
            .into_owned();
        let mut segments = path.split('/').filter(|segment| !segment.is_empty());
        url.set_path(&format!("/{}/", segments.next()?));
        Some(Self {
            repository,
            control,
            url,
            folder: Vec::from_iter(segments).join("/"),
            reported_region: OnceCell::new(),
        })
    }

    pub fn has_reported_region(&self) -> bool {
        self.reported_region.get().is_some()
    }

    /// Returns the body of the response, whatever its status is. The signature requires the
    /// parameters of `query` in alphabetical order.
    pub fn get(&self, query: &[(&str, &str)]) -> Option<String> {
        let response = self.send(self.signed_url(query)?)?;
        if let Some(region) = response.region() {
            self.reported_region.get_or_init(|| region);
        }
        Some(response.body)
    }

    fn signed_url(&self, query: &[(&str, &str)]) -> Option<Url> {
        let [id, secret, token, configured_region] =
            S3_VARIABLES.map(|name| self.repository.variables.get(name).map(String::as_str));
        let reported_region = self.reported_region.get().map(String::as_str);
        let region = reported_region
            .or(configured_region)
            .unwrap_or(DEFAULT_REGION);
        let mut url = self.url.clone();
        // Amazon's global endpoint only redirects to the buckets of other regions.
        if url.host_str() == Some("s3.amazonaws.com") && region != DEFAULT_REGION {
            url.set_host(Some(&format!("s3.{region}.amazonaws.com")))
                .ok()?;
        }
        Some(rusty_s3::signing::sign(
            &caravel_host::clock::trusted().try_into().ok()?,
            Method::Get,
            url,
            id?,
            secret?,
            token,
            region,
            VALID_SECONDS,
            query.iter().copied(),
            std::iter::empty(),
        ))
    }

    fn send(&self, url: Url) -> Option<Response> {
        let mut tls = Tls::default();
        if let Some(pem) = &self.repository.ca {
            tls.roots = Roots::Only(pem.clone().into_bytes());
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let response = runtime.block_on(async {
            let mut pending = std::pin::pin!(fetch(url, &tls));
            // Wait for the response in short periods, so that a cancellation is noticed.
            loop {
                if self.control.check_cancelled().is_err() {
                    return None;
                }
                if let Ok(response) = tokio::time::timeout(POLL, &mut pending).await {
                    return response;
                }
            }
        });
        // Dropping the runtime would wait for a hung name resolution.
        runtime.shutdown_background();
        response
    }
}

impl Response {
    /// The region in the header, in an error, or in the result of GetBucketLocation. It may become
    /// part of a host name, so it must be a single label.
    fn region(&self) -> Option<String> {
        let from_body = || {
            let document = roxmltree::Document::parse(&self.body).ok()?;
            let node = document.descendants().find(|node| {
                node.has_tag_name("Region") || node.has_tag_name("LocationConstraint")
            })?;
            node.text().map(str::to_owned)
        };
        let region = self.region_header.clone().or_else(from_body)?;
        let is_label = region
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        (is_label && (1..=MAX_REGION_BYTES).contains(&region.len())).then_some(region)
    }
}

async fn fetch(url: Url, tls: &Tls) -> Option<Response> {
    let client = caravel_http::client(tls)
        .ok()?
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT)
        .build()
        .ok()?;
    let mut response = client.get(url).send().await.ok()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_XML {
            return None;
        }
    }
    let header = response.headers().get("x-amz-bucket-region");
    Some(Response {
        region_header: header
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned),
        body: String::from_utf8(body).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_is_read_from_the_header_an_error_or_a_location() {
        for (header, body, expected) in [
            (Some("eu-west-1"), "", Some("eu-west-1")),
            (
                None,
                "<Error><Region>garage</Region></Error>",
                Some("garage"),
            ),
            (
                None,
                "<LocationConstraint>fr-par</LocationConstraint>",
                Some("fr-par"),
            ),
            (None, "<LocationConstraint/>", None),
            (Some("a.example/"), "", None),
        ] {
            let response = Response {
                region_header: header.map(str::to_owned),
                body: body.to_owned(),
            };
            assert_eq!(response.region().as_deref(), expected, "{header:?} {body}");
        }
    }
}
