//! Parses a JWT in compact form, and checks its header and registered claims. The signature is
//! verified elsewhere.
//!
//! Follows RFC 7515, RFC 7519 and the ID token verifier that upstream uses. Errors never contain
//! the token. The crate `jsonwebtoken` is not used, because it lacks ES512, and refuses an `exp`
//! claim that is a string, which upstream accepts.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use caravel_api::field::abbreviated;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The maximum size of a token in bytes, which is enough for a thousand groups.
const MAX_TOKEN: usize = 64 * 1024;
/// Seconds by which the OIDC provider's clock may be ahead.
const CLOCK_SKEW_SECONDS: f64 = 60.0;

#[derive(Debug, Deserialize)]
pub(crate) struct Header {
    #[serde(default)]
    pub alg: String,
    #[serde(default)]
    pub kid: String,
    crit: Option<IgnoredAny>,
}

/// Why a token's header or registered claims are rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidToken(String);

pub struct Token<'a> {
    pub(crate) header: Header,
    /// The token's claims, which are always a JSON object.
    pub(crate) claims: Value,
    /// The signed part of the token: the encoded header and claims.
    pub(crate) message: &'a str,
    pub(crate) signature: Vec<u8>,
}

impl<'a> Token<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.len() > MAX_TOKEN {
            return None;
        }
        let (message, signature) = text.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let decode = |part| URL_SAFE_NO_PAD.decode(part).ok();
        Some(Self {
            header: serde_json::from_slice(&decode(header)?).ok()?,
            claims: Value::Object(serde_json::from_slice(&decode(claims)?).ok()?),
            message,
            signature: decode(signature)?,
        })
    }

    pub(crate) fn issuer(&self) -> &str {
        match self.claims["iss"].as_str().unwrap_or_default() {
            // Google leaves out the scheme in some tokens.
            "accounts.google.com" => "https://accounts.google.com",
            issuer => issuer,
        }
    }

    /// Checks everything except the signature. Call this before verifying the signature, so that an
    /// invalid token causes no request to the OIDC provider. `now` is in Unix seconds.
    pub fn check(
        &self,
        algorithms: &[&str],
        audiences: &[String],
        now: i64,
    ) -> Result<(), InvalidToken> {
        if !algorithms.contains(&self.header.alg.as_str()) {
            return Err(InvalidToken(format!(
                "id token signed with unsupported algorithm, expected {algorithms:?} got {:?}",
                abbreviated(&self.header.alg)
            )));
        }
        if self.header.crit.is_some() {
            return Err(InvalidToken("unsupported crit header".to_owned()));
        }
        let given = match &self.claims["aud"] {
            Value::Array(given) => given.as_slice(),
            one => std::slice::from_ref(one),
        };
        if !given
            .iter()
            .any(|audience| audiences.iter().any(|own| audience == own))
        {
            let given = self.claims["aud"].to_string();
            return Err(InvalidToken(format!(
                "expected audience in {audiences:?} got {}",
                abbreviated(&given)
            )));
        }
        let (expiry, now) = (self.time("exp").map_err(InvalidToken)?, now as f64);
        let expiry = expiry.ok_or_else(|| InvalidToken("token has no exp claim".to_owned()))?;
        if expiry <= now {
            return Err(InvalidToken(format!(
                "token is expired (Token Expiry: {})",
                format_time(expiry)
            )));
        }
        match self.time("nbf").map_err(InvalidToken)? {
            Some(start) if now + CLOCK_SKEW_SECONDS < start => Err(InvalidToken(format!(
                "current time {} before the nbf (not before) time: {}",
                format_time(now),
                format_time(start)
            ))),
            _ => Ok(()),
        }
    }

    /// Reads a claim in Unix seconds. Some providers send the number as a string.
    fn time(&self, name: &str) -> Result<Option<f64>, String> {
        let seconds = match &self.claims[name] {
            Value::Null => return Ok(None),
            Value::String(text) => text
                .parse()
                .ok()
                .filter(|seconds: &f64| seconds.is_finite()),
            other => other.as_f64(),
        };
        let seconds = seconds.ok_or_else(|| format!("the {name} claim is not a number"))?;
        Ok(Some(seconds))
    }
}

fn format_time(seconds: f64) -> String {
    let time = jiff::Timestamp::from_second(seconds as i64);
    time.map_or_else(|_| "out of range".to_owned(), |time| time.to_string())
}
