//! The five S3 requests that backups need, with streamed bodies, time-outs and retries.
//!
//! The URLs are presigned, so they grant access and must never appear in an error message. The
//! *store* is the S3 server.

use super::config::S3Config;
use super::credentials::Credentials;
use anyhow::{Context as _, Result, anyhow, ensure};
use caravel_http::{Retry, Roots, Tls};
use futures::TryStreamExt as _;
use reqwest::{RequestBuilder, Response, header, redirect};
use rusty_s3::Method;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::ReaderStream;
use url::Url;

/// How long a signature is valid, beyond the request's timeout. This margin equals the clock skew
/// that S3 allows.
const SIGNATURE_MARGIN_SECONDS: u64 = 900;
const CHUNK_BYTES: usize = 256 << 10;
const MAX_XML_BYTES: usize = 4 << 20;
/// S3's own limit for a key.
const MAX_KEY_BYTES: usize = 1024;
const MAX_PAGES: usize = 100;
const MAX_OBJECTS: usize = 100_000;

/// A failure that is worth retrying, with the store's `Retry-After`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Transient(String, Option<Duration>);

pub(super) struct Client {
    http: reqwest::Client,
    bucket: Url,
    region: String,
    credentials: Credentials,
    timeout: Duration,
}

impl Client {
    pub(super) fn new(config: &S3Config) -> Result<Self> {
        let credentials = Credentials::load(config.credentials_file.as_deref())?;
        let mut tls = Tls {
            skip_verify: config.skip_verify,
            ..Tls::default()
        };
        if let Some(file) = &config.ca_file {
            let pem = caravel_yaml::read_file(file)
                .with_context(|| format!("read --s3-endpoint-ca {}", file.display()))?;
            tls.roots = Roots::Only(pem.into());
        }
        let builder = caravel_http::client(&tls)
            .context("read --s3-endpoint-ca")?
            .redirect(redirect::Policy::none())
            // The read timeout must be as long as the whole request's, because the response to an
            // upload begins only when the upload is complete.
            .read_timeout(config.timeout)
            .timeout(config.timeout);
        Ok(Self {
            http: builder.build().context("set up the client for S3")?,
            bucket: config.bucket_url()?,
            region: config.region.clone(),
            credentials,
            timeout: config.timeout,
        })
    }

    /// Uploads the file at `path`, and returns the number of bytes sent.
    pub(super) async fn put(&self, key: &str, path: &Path) -> Result<u64> {
        retry(|| async {
            let file = tokio::fs::File::open(path).await;
            let file = file.with_context(|| format!("open {}", path.display()))?;
            let bytes = file.metadata().await?.len();
            let frames =
                ReaderStream::with_capacity(file, CHUNK_BYTES).map_ok(http_body::Frame::data);
            let body = reqwest::Body::wrap(http_body_util::StreamBody::new(frames));
            let request = self.http.put(self.sign(Method::Put, key, &[])?);
            let request = request.header(header::CONTENT_LENGTH, bytes).body(body);
            self.send(request).await?;
            Ok(bytes)
        })
        .await
    }

    pub(super) async fn get(&self, key: &str, path: &Path) -> Result<()> {
        retry(|| async {
            let request = self.http.get(self.sign(Method::Get, key, &[])?);
            let mut response = self.send(request).await?;
            let context = || format!("write {}", path.display());
            let mut file = tokio::fs::File::create(path).await.with_context(context)?;
            while let Some(chunk) = response.chunk().await.map_err(|error| self.failed(error))? {
                file.write_all(&chunk).await.with_context(context)?;
            }
            file.flush().await.with_context(context)
        })
        .await
    }

    pub(super) async fn size(&self, key: &str) -> Result<u64> {
        let url = self.sign(Method::Head, key, &[])?;
        let response = retry(|| self.send(self.http.head(url.clone()))).await?;
        let length = response.headers().get(header::CONTENT_LENGTH);
        let length = length.and_then(|value| value.to_str().ok()?.parse().ok());
        length.context("the store did not report the object's size")
    }

    pub(super) async fn delete(&self, key: &str) -> Result<()> {
        let url = self.sign(Method::Delete, key, &[])?;
        let response = retry(|| self.send(self.http.delete(url.clone()))).await;
        response.map(drop)
    }

    /// The keys and sizes of the objects and folders directly below `prefix`. A folder's key ends with a slash.
    pub(super) async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>> {
        let (mut objects, mut token) = (Vec::new(), None::<String>);
        for _ in 0..MAX_PAGES {
            // The signature requires the query parameters in alphabetical order.
            let query = token
                .iter()
                .map(|token| ("continuation-token", token.as_str()));
            let rest = [("delimiter", "/"), ("list-type", "2"), ("prefix", prefix)];
            let query: Vec<_> = query.chain(rest).collect();
            let url = self.sign(Method::Get, "", &query)?;
            let xml = retry(|| async {
                self.text(self.send(self.http.get(url.clone())).await?)
                    .await
            });
            let end =
                page(&xml.await?, &mut objects).context("the response is not an S3 listing")?;
            token = end.continuation_token;
            if token.is_none() {
                return Ok(objects);
            }
            if objects.len() >= MAX_OBJECTS {
                break;
            }
        }
        anyhow::bail!("the folder has too many objects: give backups a folder of their own")
    }

    fn sign(&self, method: Method, key: &str, query: &[(&str, &str)]) -> Result<Url> {
        let Credentials { id, secret, token } = &self.credentials;
        Ok(rusty_s3::signing::sign(
            &caravel_host::clock::trusted().try_into()?,
            method,
            self.bucket.join(key)?,
            id,
            secret,
            token.as_deref(),
            &self.region,
            SIGNATURE_MARGIN_SECONDS + self.timeout.as_secs(),
            query.iter().copied(),
            std::iter::empty(),
        ))
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let response = request.send().await.map_err(|error| self.failed(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let retry_after = caravel_http::retry_after(response.headers());
        let xml = self.text(response).await.unwrap_or_default();
        let mut why = status.to_string();
        if let Ok(document) = roxmltree::Document::parse(&xml) {
            let fields = ["Code", "Message"].map(|name| child(document.root_element(), name));
            for field in fields.into_iter().flatten() {
                let field = self
                    .credentials
                    .redact(field)
                    .replace(char::is_control, " ");
                why += &format!(": {field:.300}");
            }
        }
        if status.is_redirection() {
            why += "; check the region and the endpoint";
        }
        if caravel_http::is_transient(status) {
            return Err(Transient(why, retry_after).into());
        }
        Err(anyhow!(why))
    }

    async fn text(&self, mut response: Response) -> Result<String> {
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.failed(error))? {
            bytes.extend_from_slice(&chunk);
            ensure!(bytes.len() <= MAX_XML_BYTES, "the response is too large");
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn failed(&self, error: reqwest::Error) -> anyhow::Error {
        if error.is_timeout() && !error.is_connect() {
            return anyhow!("timed out after {:?} (--s3-timeout)", self.timeout);
        }
        let what = match error.is_connect() {
            true => "cannot connect",
            false => "the connection broke",
        };
        let is_plain = caravel_http::is_plaintext_response(&error);
        let error = anyhow::Error::new(error.without_url());
        let cause = error.root_cause().to_string();
        let hint = match is_plain {
            true => "; if the store speaks plain HTTP, its URL must start with http://",
            false => "",
        };
        Transient(format!("{what}: {cause}{hint}"), None).into()
    }
}

async fn retry<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<T> {
    let mut backoff = Retry::new();
    loop {
        let error = match request().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        match error.downcast_ref() {
            Some(Transient(_, delay)) if backoff.wait(*delay).await => {}
            _ => return Err(error),
        }
    }
}

struct PageEnd {
    /// The last page has no token.
    continuation_token: Option<String>,
}

/// Adds the objects of one page of a listing to `objects`. Returns `None` if the XML is invalid.
fn page(xml: &str, objects: &mut Vec<(String, u64)>) -> Option<PageEnd> {
    let document = roxmltree::Document::parse(xml).ok()?;
    let root =
        Some(document.root_element()).filter(|element| element.has_tag_name("ListBucketResult"))?;
    for object in root
        .children()
        .filter(|element| element.has_tag_name("Contents"))
    {
        let size = child(object, "Size")?.parse().ok()?;
        let key = child(object, "Key").filter(|key| key.len() <= MAX_KEY_BYTES)?;
        objects.push((key.to_owned(), size));
    }
    for folder in root
        .children()
        .filter(|element| element.has_tag_name("CommonPrefixes"))
    {
        let key = child(folder, "Prefix").filter(|key| key.len() <= MAX_KEY_BYTES)?;
        objects.push((key.to_owned(), 0));
    }
    let continuation_token = match child(root, "IsTruncated") {
        Some("true") => Some(child(root, "NextContinuationToken")?.to_owned()),
        _ => None,
    };
    Some(PageEnd { continuation_token })
}

fn child<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children()
        .find(|element| element.has_tag_name(name))?
        .text()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    #[test]
    fn a_page_has_objects_and_folders() {
        let xml = "<ListBucketResult><Prefix>a/</Prefix>\
            <Contents><Key>a/file</Key><Size>3</Size></Contents>\
            <CommonPrefixes><Prefix>a/shop/</Prefix></CommonPrefixes>\
            <IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>\
            </ListBucketResult>";
        let mut entries = Vec::new();
        let end = super::page(xml, &mut entries).unwrap();
        assert_eq!(end.continuation_token.as_deref(), Some("t"));
        assert_eq!(
            entries,
            [("a/file".to_owned(), 3), ("a/shop/".to_owned(), 0)]
        );
    }

    #[tokio::test]
    async fn a_store_without_tls_is_recognised() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .unwrap();
            stream
        };
        let client = caravel_http::client(&caravel_http::Tls::default()).unwrap();
        let request = client.no_proxy().build().unwrap().get(url).send();
        let error = tokio::join!(request, server).0.unwrap_err();
        assert!(caravel_http::is_plaintext_response(&error), "{error:?}");
    }
}
