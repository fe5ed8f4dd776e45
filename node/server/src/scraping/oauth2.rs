//! Gets the OAuth 2.0 token of a scrape by the client credentials grant, and keeps it until it
//! expires. Upstream: golang.org/x/oauth2/internal/token.go.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use caravel_scrape::wire::TokenRequest;
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use super::exchange::{self, ExchangeError, Peer};

const MAX_RESPONSE: usize = 1 << 20;
const MAX_TOKEN: usize = 16 << 10;
/// A token is renewed this long before it expires.
const RENEWAL_MARGIN: Duration = Duration::from_secs(10);
const MAX_LIFETIME: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub(super) enum TokenError {
    #[error("tokenUrl is not valid")]
    Url,
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("server returned HTTP status {0}")]
    Status(StatusCode),
    /// This error has no details, since they could quote the token.
    #[error("the response is not JSON with an access_token of at most {MAX_TOKEN} bytes")]
    Response,
}

/// The current token of one scrape target.
#[derive(Default)]
pub(super) struct TokenCache(Mutex<Option<Issued>>);

struct Issued {
    request: TokenRequest,
    authorization: String,
    expires: Instant,
}

#[derive(Deserialize)]
struct Grant {
    access_token: String,
    #[serde(default)]
    expires_in: Option<Seconds>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Seconds {
    Number(u64),
    Text(String),
}

impl Grant {
    /// The token's lifetime, which is `MAX_LIFETIME` if the server states none or a longer one.
    fn lifetime(&self) -> Duration {
        let seconds = match &self.expires_in {
            Some(Seconds::Number(number)) => Some(*number),
            Some(Seconds::Text(text)) => text.parse().ok(),
            None => None,
        };
        let stated = seconds.map_or(MAX_LIFETIME, Duration::from_secs);
        stated.min(MAX_LIFETIME)
    }
}

/// Where a token request has the client's credentials.
#[derive(Clone, Copy)]
enum CredentialsIn {
    Header,
    Form,
}

impl TokenCache {
    /// Returns the value of the header `Authorization`.
    pub async fn authorization(&self, request: &TokenRequest) -> Result<String, TokenError> {
        if let Some(issued) = &*self.0.lock()
            && issued.request == *request
            && Instant::now() + RENEWAL_MARGIN < issued.expires
        {
            return Ok(issued.authorization.clone());
        }
        // Try HTTP Basic authentication first. Some servers accept the client's credentials only in
        // the form body, so retry that way after an error status.
        let grant = match request_token(request, CredentialsIn::Header).await {
            Err(TokenError::Status(_)) => request_token(request, CredentialsIn::Form).await?,
            other => other?,
        };
        let authorization = format!("Bearer {}", grant.access_token);
        *self.0.lock() = Some(Issued {
            request: request.clone(),
            authorization: authorization.clone(),
            expires: Instant::now() + grant.lifetime(),
        });
        Ok(authorization)
    }

    /// Drops a token that the target has refused.
    pub fn forget(&self) {
        *self.0.lock() = None;
    }
}

/// Requests a token. The credentials in `request` are already URL-encoded.
async fn request_token(request: &TokenRequest, place: CredentialsIn) -> Result<Grant, TokenError> {
    let (Ok(url), Ok(address)) = (request.url.parse::<Uri>(), request.address.parse()) else {
        return Err(TokenError::Url);
    };
    let (Some(host), Some(path)) = (url.authority(), url.path_and_query()) else {
        return Err(TokenError::Url);
    };
    let (id, secret) = (&request.client_id, &request.client_secret);
    let mut form = request.form.clone();
    let mut post = Request::post(path.as_str())
        .header(header::HOST, host.as_str())
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    match place {
        CredentialsIn::Form => {
            form += &format!("&client_id={id}&client_secret={secret}");
        }
        CredentialsIn::Header => {
            let login = BASE64_STANDARD.encode(format!("{id}:{secret}"));
            post = post.header(header::AUTHORIZATION, format!("Basic {login}"));
        }
    }
    let peer = Peer {
        address,
        https: url.scheme_str() == Some("https"),
        tls: request.tls.as_ref(),
    };
    let post = post.body(Full::from(form))?;
    let (head, body) = Box::pin(exchange::send(&peer, post, MAX_RESPONSE)).await?;
    if !head.status.is_success() {
        return Err(TokenError::Status(head.status));
    }
    let grant = caravel_host::blocking_if_large(body.len(), || serde_json::from_slice(&body).ok());
    let is_valid = |grant: &Grant| (1..=MAX_TOKEN).contains(&grant.access_token.len());
    grant.filter(is_valid).ok_or(TokenError::Response)
}
