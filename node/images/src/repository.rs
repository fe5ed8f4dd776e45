//! One repository on one endpoint: the pull half of the OCI distribution specification.
//!
//! The challenge of each request is answered, since a registry may be open at `/v2/` and closed at a repository, and a token
//! may end during a pull. A transfer that breaks is resumed. Digests are checked by the caller.

use std::io::Write;
use std::sync::Mutex;
use std::time::Duration;

use reqwest::header::{ACCEPT, RANGE, WWW_AUTHENTICATE};
use reqwest::{Certificate, Client, Identity, RequestBuilder, Response, StatusCode};
use serde_json::Value;

use crate::manifest::MAX_DOCUMENT;
use crate::reference::Reference;
use crate::registries::Endpoint;
use crate::store::lock;

const CONNECT: Duration = Duration::from_secs(5);

/// Longest silence in a transfer.
const STALL: Duration = Duration::from_secs(30);

const ACCEPTED: &[&str] = &[
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];

/// How often one blob's transfer may break.
const RESUMES: usize = 5;

/// User and password.
pub(crate) type Login = (String, String);

#[derive(Clone)]
enum Proof {
    Nothing,
    Login,
    Token(String),
}

pub(crate) struct Repository {
    client: Client,
    url: String,
    name: String,
    login: Option<Login>,
    proof: Mutex<Proof>,
}

impl Repository {
    pub fn new(
        endpoint: &Endpoint,
        image: &Reference,
        login: Option<Login>,
    ) -> Result<Self, String> {
        let scheme = if endpoint.plain_http { "http" } else { "https" };
        let name = endpoint.repository(&image.repository);
        Ok(Self {
            client: client(endpoint)?,
            url: format!("{scheme}://{}{}/{name}", endpoint.host, endpoint.path),
            name,
            login,
            proof: Mutex::new(Proof::Nothing),
        })
    }

    pub async fn manifest(&self, reference: &str) -> Result<Vec<u8>, String> {
        let url = format!("{}/manifests/{reference}", self.url);
        document(
            self.send(|| self.client.get(&url).header(ACCEPT, ACCEPTED.join(", ")))
                .await?,
        )
        .await
    }

    pub async fn blob(&self, digest: &str, into: &mut impl Write) -> Result<(), String> {
        let url = format!("{}/blobs/{digest}", self.url);
        let (mut written, mut breaks) = (0, 0);
        loop {
            let request = || match written {
                0 => self.client.get(&url),
                _ => self
                    .client
                    .get(&url)
                    .header(RANGE, format!("bytes={written}-")),
            };
            let mut response = self.send(request).await?;
            // A registry that knows no ranges begins again.
            let mut known = if response.status() == StatusCode::PARTIAL_CONTENT {
                0
            } else {
                written
            };
            let broken = loop {
                match response.chunk().await {
                    Ok(Some(chunk)) => {
                        let new = chunk.get(known..).unwrap_or_default();
                        known = known.saturating_sub(chunk.len());
                        into.write_all(new).map_err(|error| error.to_string())?;
                        written += new.len();
                    }
                    Ok(None) => return Ok(()),
                    Err(error) => break error,
                }
            };
            breaks += 1;
            if breaks > RESUMES || broken.is_timeout() {
                return Err(chain(&broken.without_url()));
            }
        }
    }

    async fn send(&self, request: impl Fn() -> RequestBuilder) -> Result<Response, String> {
        let proof = lock(&self.proof).clone();
        let mut response = self.send_with(request(), &proof).await?;
        // A host that we were redirected to does not get to say where the login goes.
        let is_own =
            reqwest::Url::parse(&self.url).is_ok_and(|own| own.origin() == response.url().origin());
        if response.status() == StatusCode::UNAUTHORIZED && is_own {
            let proof = self.answer(&response).await?;
            response = self.send_with(request(), &proof).await?;
            *lock(&self.proof) = proof;
        }
        successful(response).await
    }

    async fn send_with(&self, request: RequestBuilder, proof: &Proof) -> Result<Response, String> {
        let request = match (proof, &self.login) {
            (Proof::Token(token), _) => request.bearer_auth(token),
            (Proof::Login, Some((user, password))) => request.basic_auth(user, Some(password)),
            _ => request,
        };
        request.send().await.map_err(|error| chain(&error))
    }

    async fn answer(&self, refusal: &Response) -> Result<Proof, String> {
        let headers = refusal.headers().get_all(WWW_AUTHENTICATE);
        let bearer = headers
            .iter()
            .filter_map(|header| http_auth::parse_challenges(header.to_str().ok()?).ok())
            .flatten()
            .find(|one| one.scheme.eq_ignore_ascii_case("bearer"));
        let Some(bearer) = bearer else {
            return Ok(Proof::Login);
        };
        let said = |name: &str| {
            bearer
                .params
                .iter()
                .find(|(key, _)| key.eq_ignore_ascii_case(name))
                .map(|(_, value)| value.to_unescaped())
        };
        let realm =
            said("realm").ok_or("the registry wants a token and does not say from where")?;
        if self.login.is_some()
            && refusal.url().scheme() == "https"
            && !realm.to_ascii_lowercase().starts_with("https://")
        {
            return Err(format!(
                "the registry asks for the password at {realm}, which is not HTTPS"
            ));
        }
        let scope = said("scope").unwrap_or_else(|| format!("repository:{}:pull", self.name));
        let request = self
            .client
            .get(realm)
            .query(&[("service", said("service")), ("scope", Some(scope))]);
        let body =
            document(successful(self.send_with(request, &Proof::Login).await?).await?).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let token = body["token"].as_str().or(body["access_token"].as_str());
        Ok(Proof::Token(
            token
                .ok_or("the registry's token service gave no token")?
                .to_owned(),
        ))
    }
}

async fn successful(response: Response) -> Result<Response, String> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body: Value =
        serde_json::from_slice(&document(response).await.unwrap_or_default()).unwrap_or_default();
    Err(match body["errors"][0]["message"].as_str() {
        Some(why) => format!("{status}: {why:.300}"),
        None => status.to_string(),
    })
}

async fn document(mut response: Response) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| chain(&error))? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > MAX_DOCUMENT {
            return Err("the registry's answer is too long".into());
        }
    }
    Ok(bytes)
}

fn client(endpoint: &Endpoint) -> Result<Client, String> {
    // The program has installed one already; a test or a tool may not have.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let read = |path: &std::path::PathBuf| {
        std::fs::read(path).map_err(|error| format!("read {}: {error}", path.display()))
    };
    let failed = |error: reqwest::Error| chain(&error);
    let mut builder = Client::builder()
        .user_agent("caravel")
        .connect_timeout(CONNECT)
        .read_timeout(STALL)
        .tls_danger_accept_invalid_certs(endpoint.skip_verify);
    if let Some(path) = &endpoint.ca_file {
        builder =
            builder.tls_certs_merge(Certificate::from_pem_bundle(&read(path)?).map_err(failed)?);
    }
    if !endpoint.identity.is_empty() {
        let files: Vec<_> = endpoint
            .identity
            .iter()
            .map(read)
            .collect::<Result<_, _>>()?;
        builder = builder.identity(Identity::from_pem(&files.join(&b'\n')).map_err(failed)?);
    }
    builder.build().map_err(failed)
}

/// An error with its causes: `error sending request` alone helps nobody.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_token_is_fetched_and_a_broken_transfer_resumed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap();
        let challenge = format!(
            "401 No\r\nwww-authenticate: Bearer realm=\"http://{host}/token\",service=\"s\""
        );
        // (what the request has, status, announced length, body)
        let script = [
            ("GET /v2/proxy/new/app/blobs/d ", challenge.as_str(), 0, ""),
            (
                "/token?service=s&scope=repository%3Anew%2Fapp%3Apull",
                "200 OK",
                13,
                r#"{"token":"t"}"#,
            ),
            ("Bearer t", "200 OK", 6, "abc"),
            ("bytes=3-", "206 Part", 3, "d"),
            ("bytes=4-", "200 OK", 6, "abcdef"),
        ];
        let registry = async {
            for (expected, status, length, body) in script {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                assert!(head.contains(expected), "{head}");
                let answer = format!(
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                );
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        };
        let file = format!(
            "mirrors: {{a.test: {{endpoint: ['http://{host}/v2/proxy'], rewrite: {{'^old/(.*)': new/$1}}}}}}"
        );
        let registries: crate::Registries = caravel_yaml::from_str(&file).unwrap();
        let repository = Repository::new(
            &registries.endpoints("a.test")[0],
            &Reference::parse("a.test/old/app").unwrap(),
            None,
        )
        .unwrap();
        let mut blob = Vec::new();
        tokio::join!(registry, async {
            repository.blob("d", &mut blob).await.unwrap()
        });
        assert_eq!(blob, b"abcdef");
    }
}
