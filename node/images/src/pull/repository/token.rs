//! Fetches a token for a registry's Bearer challenge. A token service may accept a GET (Docker's
//! token authentication), a POST (OAuth2), or both.

use std::collections::BTreeSet;

use reqwest::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use reqwest::{Client, Response};
use serde::Deserialize;

use super::response::{RegistryError, document, successful};
use crate::formats::json;
use crate::pull::credentials::Login;

pub(super) struct Challenge {
    realm: String,
    service: Option<String>,
    scope: Option<String>,
    /// Whether the challenge was received over HTTPS.
    is_secure: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Granted {
    token: String,
    access_token: String,
}

/// A login without a username holds an OAuth2 refresh token as its password.
fn is_refresh_token(login: &Login) -> bool {
    login.username.is_empty()
}

impl Challenge {
    pub fn of(refusal: &Response) -> Option<Self> {
        let headers = refusal.headers().get_all(WWW_AUTHENTICATE).iter();
        let mut challenges = headers
            .filter_map(|header| header.to_str().ok())
            .flat_map(http_auth::ChallengeParser::new)
            .flatten();
        let bearer =
            challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))?;
        let parameter = |name: &str| {
            let (_, value) = bearer
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
            Some(value.to_unescaped())
        };
        Some(Self {
            realm: parameter("realm")?,
            service: parameter("service"),
            scope: parameter("scope"),
            is_secure: refusal.url().scheme() == "https",
        })
    }

    pub async fn token(
        &self,
        client: &Client,
        repository: Option<&str>,
        login: Option<&Login>,
    ) -> Result<String, RegistryError> {
        let token = self.request(client, repository, login).await;
        token.map_err(|error| RegistryError::Token(Box::new(error)))
    }

    async fn request(
        &self,
        client: &Client,
        repository: Option<&str>,
        login: Option<&Login>,
    ) -> Result<String, RegistryError> {
        // Never send a password to a plain HTTP token service on behalf of an HTTPS registry.
        if login.is_some()
            && self.is_secure
            && !self.realm.to_ascii_lowercase().starts_with("https://")
        {
            return Err(RegistryError::PlainRealm(self.realm.clone()));
        }
        let mut scopes: BTreeSet<String> = self
            .scope
            .iter()
            .flat_map(|scope| scope.split_whitespace())
            .map(String::from)
            .collect();
        scopes.extend(repository.map(|name| format!("repository:{name}:pull")));
        let mut query = Vec::from_iter(self.service.iter().map(|service| ("service", service)));
        query.extend(scopes.iter().map(|scope| ("scope", scope)));
        let get = || {
            let request = client.get(&self.realm).query(&query);
            match login {
                Some(login) => request.basic_auth(&login.username, Some(&login.password)),
                None => request,
            }
        };
        // A refresh token is tried by POST first.
        let response = match login {
            Some(login) if is_refresh_token(login) => self.post(client, &scopes, login).await?,
            _ => caravel_http::send(get).await?,
        };
        let is_refused = matches!(response.status().as_u16(), 400 | 401 | 404 | 405);
        let response = match login {
            // The service may support only one of GET and POST, so try the other method. If both
            // fail, the first response has the better error message.
            Some(login) if is_refused => {
                let fallback = if is_refresh_token(login) {
                    caravel_http::send(get).await?
                } else {
                    self.post(client, &scopes, login).await?
                };
                if fallback.status().is_success() {
                    fallback
                } else {
                    response
                }
            }
            _ => response,
        };
        let granted: Granted =
            json::from_slice(&document(successful(response).await?).await?).unwrap_or_default();
        [granted.access_token, granted.token]
            .into_iter()
            .find(|token| !token.is_empty())
            .ok_or(RegistryError::NoToken)
    }

    async fn post(
        &self,
        client: &Client,
        scopes: &BTreeSet<String>,
        login: &Login,
    ) -> reqwest::Result<Response> {
        let scope = Vec::from_iter(scopes.iter().map(String::as_str)).join(" ");
        let mut fields = vec![
            ("client_id", "caravel"),
            ("service", self.service.as_deref().unwrap_or_default()),
            ("scope", &scope),
        ];
        if is_refresh_token(login) {
            fields.extend([
                ("grant_type", "refresh_token"),
                ("refresh_token", &login.password),
            ]);
        } else {
            fields.extend([
                ("grant_type", "password"),
                ("username", &login.username),
                ("password", &login.password),
            ]);
        }
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(fields)
            .finish();
        caravel_http::send(|| {
            client
                .post(&self.realm)
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(form.clone())
        })
        .await
    }
}
