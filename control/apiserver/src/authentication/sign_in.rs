//! The web UI's OIDC sign-in. One endpoint lists the providers, and the other relays token requests
//! to a provider. The relay is needed because the browser lets the UI connect only to this server.
//!
//! Both endpoints are unauthenticated and grant nothing themselves. A request is relayed only to
//! the token endpoint in a configured issuer's discovery document. The caller gets tokens only in
//! exchange for a code or refresh token that the caller already holds.
//!
//! A sign-in has three steps:
//!
//! 1. The UI gets `/ui/oidc/providers` (`sign_in_parameters`), and sends the browser to a provider.
//! 2. The provider redirects the browser back to `/ui/`, with an authorization code.
//! 3. The UI posts the code to `/ui/oidc/token`. `read` parses that request, and `relay` exchanges
//!    the code for tokens.

use super::provider::{Discovery, Provider};
use super::{https, limit};
use crate::authentication::issuers::OidcAuthenticator;
use crate::connection::body::Body;
use crate::connection::peer::Peer;
use crate::encoding::respond;
use crate::outbound::Outbound;
use crate::request::context::RequestContext;
use crate::request::negotiate::{self, Encoding};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_api::field::abbreviated;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use url::form_urlencoded::{Serializer, byte_serialize};

const PROVIDERS: &str = "/ui/oidc/providers";
const TOKEN: &str = "/ui/oidc/token";
const MAX_BODY: usize = 32 * 1024;
const BODY_DEADLINE: Duration = Duration::from_secs(5);
/// The scopes that are requested besides `openid`, if the provider supports them.
const USUAL_SCOPES: [&str; 4] = ["email", "profile", "groups", "offline_access"];

/// The dependencies of the two endpoints.
pub(crate) struct SignIn {
    pub authentication: Arc<OidcAuthenticator>,
    pub outbound: Arc<Outbound>,
    /// The limits on the rate of requests, and on the number of concurrent relays.
    pub limits: limit::Limits,
}

pub(crate) fn serves(path: &str) -> bool {
    matches!(path, PROVIDERS | TOKEN)
}

pub(crate) async fn serve(
    sign_in: &SignIn,
    context: &RequestContext,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let peer = request.extensions().get::<Peer>();
    let client = peer
        .and_then(|peer| peer.address)
        .map(|address| address.ip());
    let document = match (&context.method, context.info.path.as_str()) {
        (&Method::GET, PROVIDERS) => {
            sign_in.limits.charge(client, limit::LIST_COST)?;
            let providers = sign_in.authentication.providers();
            providers
                .iter()
                .filter_map(|provider| sign_in_parameters(sign_in, provider))
                .collect()
        }
        (&Method::POST, TOKEN) => {
            sign_in.limits.charge(client, limit::RELAY_COST)?;
            relay(sign_in, &read(context, request.into_body()).await?).await?
        }
        _ => return Err(ApiError::method_not_allowed_here()),
    };
    let body = Value::to_string(&document).into();
    let mut response = respond::plain(StatusCode::OK, "application/json", body);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// The parameters that the UI needs to redirect the browser to a provider. If discovery has not
/// succeeded yet, only the issuer is returned.
fn sign_in_parameters(sign_in: &SignIn, provider: &Provider) -> Option<Value> {
    let Some(discovery) = provider.cache.borrow().discovery.clone() else {
        return Some(json!({ "issuer": provider.issuer.url }));
    };
    let endpoint = https::parse(discovery.authorization_endpoint.as_ref()?).ok()?;
    let mut scopes = sign_in.authentication.settings.scopes.clone();
    if scopes.is_empty() {
        let supported = discovery.scopes_supported.as_ref();
        scopes = USUAL_SCOPES.map(str::to_owned).into();
        match supported {
            Some(supported) => scopes.retain(|scope| supported.contains(scope)),
            None => scopes.retain(|scope| scope == "email"),
        }
    }
    scopes.retain(|scope| scope != "openid");
    scopes.insert(0, "openid".to_owned());
    Some(json!({
        "issuer": provider.issuer.url,
        "clientID": provider.issuer.audiences.first()?,
        "authorizationEndpoint": endpoint.as_str(),
        "scopes": scopes,
        "promptConsent": sign_in.authentication.settings.prompt_consent,
    }))
}

/// The body of a token request: an authorization code with its PKCE verifier, or a refresh token.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Grant {
    issuer: String,
    code: String,
    code_verifier: String,
    #[serde(rename = "redirectURI")]
    redirect_uri: String,
    refresh_token: String,
}

impl Grant {
    /// The form fields of RFC 6749, sections 4.1.3 and 6, with RFC 7636's verifier.
    fn fields(&self) -> Result<Vec<(&str, &str)>, &'static str> {
        match (&*self.code, &*self.refresh_token) {
            ("", token) if !token.is_empty() => Ok(vec![
                ("grant_type", "refresh_token"),
                ("refresh_token", token),
            ]),
            (code, "") if !code.is_empty() => {
                if !(43..=128).contains(&self.code_verifier.len()) {
                    return Err("codeVerifier must have 43 to 128 characters");
                }
                let redirect = https::parse(&self.redirect_uri);
                if !redirect.is_ok_and(|url| &url[url::Position::BeforePath..] == "/ui/") {
                    return Err("redirectURI must be https://HOST:PORT/ui/");
                }
                Ok(vec![
                    ("grant_type", "authorization_code"),
                    ("code", code),
                    ("code_verifier", &self.code_verifier),
                    ("redirect_uri", &self.redirect_uri),
                ])
            }
            _ => Err("exactly one of code and refreshToken is required"),
        }
    }
}

async fn read(context: &RequestContext, body: Body) -> Result<Grant, ApiError> {
    // Requiring JSON prevents cross-site requests: a page of another origin can send this content
    // type only after a CORS preflight, which this server refuses.
    let has_content_type = context.headers.contains_key(header::CONTENT_TYPE);
    if !has_content_type
        || !matches!(
            negotiate::body_encoding(&context.headers),
            Ok(Encoding::Json)
        )
    {
        return Err(ApiError::unsupported_media_type(&["application/json"]));
    }
    let body: Body = Limited::new(body, MAX_BODY).boxed_unsync();
    match tokio::time::timeout(BODY_DEADLINE, body.collect()).await {
        Ok(Ok(body)) => serde_json::from_slice(&body.to_bytes()).map_err(|error| {
            // The parser's message is omitted: it could quote a credential from the request into
            // the audit log.
            let column = error.column();
            ApiError::bad_request(format!("invalid token request at column {column}"))
        }),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(ApiError::too_large(format!("limit is {MAX_BODY}")))
        }
        _ => Err(ApiError::bad_request("unexpected end of request body")),
    }
}

/// Exchanges a grant for tokens at its provider. The tokens are returned only if the cluster
/// accepts the ID token among them.
async fn relay(sign_in: &SignIn, grant: &Grant) -> Result<Value, ApiError> {
    let Some(provider) = sign_in.authentication.provider(&grant.issuer) else {
        let issuer = abbreviated(&grant.issuer);
        return Err(ApiError::bad_request(format!(
            "issuer {issuer:?} is not configured"
        )));
    };
    let fields = grant.fields().map_err(ApiError::bad_request)?;
    let _relay_permit = sign_in.limits.enter()?;
    let issuer = &grant.issuer;
    let unavailable = |error: String| {
        tracing::warn!(%issuer, %error, "oidc: a token request of the web UI failed");
        ApiError::unavailable(format!(
            "the identity provider {issuer} is unavailable; the server's log has the cause"
        ))
    };
    let response = post(sign_in, &provider, &fields)
        .await
        .map_err(unavailable)?;
    let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let text = |name: &str| body[name].as_str().unwrap_or_default();
    let rejected = |message: String| Err(ApiError::new(401, "Unauthorized", message));
    // An OAuth error, such as `invalid_grant`, gives 401. Any other failure gives 503.
    if response.status().is_client_error() && !text("error").is_empty() {
        let cause = format!("{} {}", text("error"), text("error_description"));
        let cause = abbreviated(cause.trim());
        return rejected(format!(
            "the identity provider rejected the sign-in: {cause}"
        ));
    }
    if !response.status().is_success() {
        return Err(unavailable(format!("it responded {}", response.status())));
    }
    match sign_in.authentication.authenticate(text("id_token")).await {
        Some(Ok(_)) => {}
        Some(Err(error)) => {
            tracing::info!(%issuer, ?error, "rejected a sign-in to the web UI");
            let why = "the cluster rejected the identity provider's ID token";
            return rejected(format!("{why}; the server's log has the cause"));
        }
        None => return rejected("the identity provider returned no ID token".to_owned()),
    }
    let mut tokens = json!({"idToken": text("id_token")});
    if !text("refresh_token").is_empty() {
        tokens["refreshToken"] = text("refresh_token").into();
    }
    Ok(tokens)
}

/// Posts the form `fields` to the provider's token endpoint, with the client's credentials.
async fn post(
    sign_in: &SignIn,
    provider: &Provider,
    fields: &[(&str, &str)],
) -> Result<Response<Bytes>, String> {
    let (issuer, discovery) = (&provider.issuer, provider.cache.borrow().discovery.clone());
    let discovery = discovery.ok_or("discovery has not succeeded")?;
    let endpoint = https::parse(discovery.token_endpoint.as_deref().unwrap_or_default())?;
    // The first audience is the OAuth client ID.
    let client_id = issuer.audiences.first().ok_or("no audience")?;
    let mut fields = [fields, &[("client_id", client_id)]].concat();
    let mut request = Request::builder()
        .method(Method::POST)
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    match sign_in
        .authentication
        .settings
        .client_secrets
        .get(&issuer.url)
    {
        Some(secret) if wants_secret_in_form(&discovery) => fields.push(("client_secret", secret)),
        Some(secret) => {
            let escaped = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            let pair = STANDARD.encode(format!("{}:{}", escaped(client_id), escaped(secret)));
            request = request.header(header::AUTHORIZATION, format!("Basic {pair}"));
        }
        None => {}
    }
    let form = Serializer::new(String::new()).extend_pairs(fields).finish();
    https::send(&sign_in.outbound, issuer, &endpoint, request, form.into()).await
}

/// Whether the provider accepts the client secret as a form field, and not by HTTP Basic
/// authentication.
fn wants_secret_in_form(discovery: &Discovery) -> bool {
    let methods = &discovery.token_endpoint_auth_methods_supported;
    let has = |method: &str| {
        methods
            .iter()
            .flatten()
            .any(|supported| supported == method)
    };
    has("client_secret_post") && !has("client_secret_basic")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_a_code_with_pkce_or_a_refresh_token() {
        let code = |verifier: usize, uri: &str| json!({"code": "c", "codeVerifier": "v".repeat(verifier), "redirectURI": uri});
        for (grant, expected) in [
            (code(43, "https://api:6443/ui/"), "authorization_code"),
            (json!({"refreshToken": "r"}), "refresh_token"),
            (json!({}), "exactly one"),
            (json!({"code": "c", "refreshToken": "r"}), "exactly one"),
            (code(0, "https://api/ui/"), "codeVerifier"),
            (code(129, "https://api/ui/"), "codeVerifier"),
            (code(43, "http://api/ui/"), "redirectURI"),
            (code(43, "https://api/other"), "redirectURI"),
            (code(43, "https://api/ui/?a"), "redirectURI"),
        ] {
            let parsed = Grant::deserialize(&grant).unwrap();
            let found = parsed.fields().map_or_else(|why| why, |fields| fields[0].1);
            assert!(found.starts_with(expected), "{grant}: {found}");
        }
    }
}
