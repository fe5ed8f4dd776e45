//! A client for one repository on one endpoint, which is a registry or one of its mirrors. It
//! implements the pull half of the OCI distribution specification. The caller verifies digests.
//!
//! Any request may receive an authentication challenge, since a registry may allow anonymous access
//! to `/v2/` but not to a repository, and a token may expire during a pull. The user's credentials
//! (the `Login`) are sent only to the endpoint and to the token service that the endpoint names.

mod response;
mod token;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use caravel_host::spawn_blocking;
use reqwest::header::{ACCEPT, RANGE};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};

use crate::formats::manifest::Descriptor;
use crate::formats::reference::{Reference, is_digest};
use crate::mutex::lock;
use crate::pull::credentials::Login;
use crate::pull::registries::Endpoint;
pub(crate) use response::{Body, RegistryError};
use response::{document, successful};
use token::Challenge;

const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json, */*";
/// How many of a descriptor's external `urls` are tried.
const MAX_URLS: usize = 4;

#[derive(Clone)]
enum Authorization {
    Anonymous,
    Basic,
    Bearer(String),
}

pub(crate) struct Repository {
    client: Client,
    /// The base URL of requests. It ends with the repository's name and a slash.
    url: Url,
    name: String,
    /// If the endpoint is a mirror, the name of the image's original registry. It is sent as the
    /// query parameter `ns`.
    mirrored_registry: Option<String>,
    login: Option<Login>,
    has_sent_login: AtomicBool,
    has_client_certificate: bool,
    /// The endpoint's host.
    pub host: String,
    authorization: Mutex<Authorization>,
}

impl Repository {
    pub async fn new(
        endpoint: &Endpoint,
        image: &Reference,
        login: Option<Login>,
    ) -> Result<Self, RegistryError> {
        let name = endpoint.repository(&image.repository);
        let url = format!("{}/{name}/", endpoint.url());
        let tls = endpoint.tls.clone();
        Ok(Self {
            client: spawn_blocking(move || response::client(&tls)).await?,
            url: url.parse().map_err(|_| RegistryError::Url(url))?,
            name,
            mirrored_registry: endpoint.is_mirror.then(|| image.registry.clone()),
            login,
            has_sent_login: AtomicBool::new(false),
            has_client_certificate: !endpoint.tls.cert_and_key.is_empty(),
            host: endpoint.host.clone(),
            authorization: Mutex::new(Authorization::Anonymous),
        })
    }

    pub fn has_sent_login(&self) -> bool {
        self.has_sent_login.load(Ordering::Relaxed)
    }

    /// Whether all requests so far were made without a login or a client certificate.
    pub fn is_anonymous(&self) -> bool {
        !self.has_sent_login() && !self.has_client_certificate
    }

    /// Requests a manifest's digest with HEAD. Returns `None` if the caller must use GET instead:
    ///
    /// - After most errors, because HEAD may be unsupported, and its response has no error message.
    /// - After a success without a digest, which may be a sign-in page.
    pub async fn head(&self, reference: &str) -> Result<Option<String>, RegistryError> {
        let url = self.url_of("manifests", reference);
        let response = self
            .send(Method::HEAD, url, |request| {
                request.header(ACCEPT, MANIFEST_MEDIA_TYPES)
            })
            .await?;
        // A rate limit is returned as an error, by `successful` below.
        let is_rate_limited = response.status() == StatusCode::TOO_MANY_REQUESTS;
        if !response.status().is_success() && !is_rate_limited {
            return Ok(None);
        }
        let response = successful(response).await?;
        let digest = response
            .headers()
            .get("docker-content-digest")
            .and_then(|value| value.to_str().ok());
        Ok(digest.filter(|digest| is_digest(digest)).map(String::from))
    }

    pub async fn manifest(&self, reference: &str) -> Result<Vec<u8>, RegistryError> {
        self.get_document(self.url_of("manifests", reference), MANIFEST_MEDIA_TYPES)
            .await
    }

    pub async fn config(&self, digest: &str) -> Result<Vec<u8>, RegistryError> {
        self.get_document(self.url_of("blobs", digest), "*/*").await
    }

    /// Downloads a manifest or an image configuration. Retries if the transfer of the body fails,
    /// except on a timeout.
    async fn get_document(&self, url: Url, accept: &'static str) -> Result<Vec<u8>, RegistryError> {
        let mut retry = caravel_http::Retry::new();
        loop {
            let response = self
                .send(Method::GET, url.clone(), |request| {
                    request.header(ACCEPT, accept)
                })
                .await?;
            let result = document(successful(response).await?).await;
            let is_retryable =
                matches!(&result, Err(RegistryError::Transport(error)) if !error.is_timeout());
            if !is_retryable {
                return result;
            }
            let may_try_again = retry.wait(None).await;
            if !may_try_again {
                return result;
            }
        }
    }

    /// Starts to download the blob from `offset`.
    pub async fn blob(&self, blob: &Descriptor, offset: u64) -> Result<Body, RegistryError> {
        let add_range = |request: RequestBuilder| match offset {
            0 => request,
            _ => request.header(RANGE, format!("bytes={offset}-")),
        };
        let url = self.url_of("blobs", &blob.digest);
        let mut response = self.send(Method::GET, url.clone(), add_range).await?;
        // If the range is refused, request the whole blob. `Body` then skips to `offset`.
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            response = self.send(Method::GET, url, |request| request).await?;
        }
        // A layer that may not be redistributed is not in the registry, but at one of its `urls`.
        for external_url in blob.urls.iter().take(MAX_URLS) {
            if response.status() == StatusCode::NOT_FOUND {
                response = caravel_http::send(|| add_range(self.client.get(external_url))).await?;
            }
        }
        Body::new(successful(response).await?, offset)
    }

    fn url_of(&self, kind: &str, reference: &str) -> Url {
        let mut url = self.url.clone();
        url.set_path(&format!("{}{kind}/{reference}", self.url.path()));
        if let Some(mirrored_registry) = &self.mirrored_registry {
            url.query_pairs_mut().append_pair("ns", mirrored_registry);
        }
        url
    }

    /// Sends a request with the authorization that was last obtained, which is none at first. After
    /// a 401, obtains a new authorization as the challenge demands, and repeats the request once.
    async fn send(
        &self,
        method: Method,
        url: Url,
        add_headers: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, RegistryError> {
        let build_request = |url: &Url, authorization: &Authorization| {
            let request = add_headers(self.client.request(method.clone(), url.clone()));
            match (authorization, &self.login) {
                (Authorization::Bearer(token), _) => request.bearer_auth(token),
                (Authorization::Basic, Some(login)) => {
                    request.basic_auth(&login.username, Some(&login.password))
                }
                _ => request,
            }
        };
        let authorization = lock(&self.authorization).clone();
        let first_response = caravel_http::send(|| build_request(&url, &authorization)).await?;
        if first_response.status() != StatusCode::UNAUTHORIZED {
            return Ok(first_response);
        }
        // The endpoint may have redirected to another registry, as the domains of many open-source
        // projects do. In that case, authenticate anonymously, so that the other registry never
        // sees this endpoint's login.
        let target = first_response.url().clone();
        let is_same_origin = target.origin() == self.url.origin();
        let login = if is_same_origin {
            self.login.as_ref()
        } else {
            None
        };
        if login.is_some() {
            self.has_sent_login.store(true, Ordering::Relaxed);
        }
        let authorization = match Challenge::of(&first_response) {
            // The registry demands a token from its token service.
            Some(challenge) => {
                let name = is_same_origin.then_some(self.name.as_str());
                Authorization::Bearer(challenge.token(&self.client, name, login).await?)
            }
            // Without a Bearer challenge, try basic authentication.
            None if login.is_some() => Authorization::Basic,
            None => return Ok(first_response),
        };
        // Keep the authorization for later requests, unless it belongs to the other registry.
        if is_same_origin {
            *lock(&self.authorization) = authorization.clone();
        }
        let response = caravel_http::send(|| build_request(&target, &authorization)).await?;
        Ok(response)
    }
}
