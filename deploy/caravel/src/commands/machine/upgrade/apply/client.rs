//! Sends the requests of `caravel upgrade apply` through any server that is up. Every server can
//! forward them to any server or node. The `Status` that a call returns is the upgrade state of the
//! target machine.

use crate::commands::quorum::member;
use anyhow::Context as _;
use caravel_client::{Config, Kubeconfig, connect, describe, grpc};
use caravel_diagnostics::plain::plain;
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::{MembersRequest, MembersResponse};
use caravel_upgrade::protocol::{Call, MAX_RESPONSE, PATH, Status};
use http_body_util::{BodyExt as _, Limited};
use std::cell::Cell;
use std::time::Duration;

/// The timeout for status calls, which return at once.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for other calls. It is longer than the server's own timeout of a minute.
const CALL_TIMEOUT: Duration = Duration::from_secs(70);
const MAX_MESSAGE_CHARS: usize = 1200;

/// The target of a call: a server by member ID, or a node by name.
#[derive(Clone, Copy)]
pub enum Daemon<'a> {
    Server(u64),
    Node(&'a str),
}

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Refused(String),
    #[error("the upgrade needs an administrator: {0}")]
    Forbidden(String),
    #[error("its release is too old for this command: upgrade it by hand")]
    TooOld,
}

/// The reason why a call through one server failed. The most informative reason sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    TargetUnreachable,
    ServerTooOld,
    ServerUnreachable,
}

pub struct Client {
    config: Config,
    clients: Vec<kube::Client>,
    /// The index in `clients` of the server that last responded.
    current: Cell<usize>,
}

impl Client {
    pub async fn connect(kubeconfig: &Kubeconfig) -> anyhow::Result<Self> {
        let mut config = kubeconfig.config();
        for member in members(&config).await?.members {
            let is_voter_or_learner = caravel_diagnostics::member::is_voter_or_learner(&member);
            if !member.api_url.is_empty()
                && is_voter_or_learner
                && !config.servers.contains(&member.api_url)
            {
                config.servers.push(member.api_url);
            }
        }
        let clients = config.servers.iter();
        let clients = clients.map(|server| connect::client(&config, server));
        Ok(Self {
            clients: clients.collect::<Result<_, _>>()?,
            config,
            current: Cell::new(0),
        })
    }

    pub fn api(&self) -> kube::Client {
        self.clients[self.current.get()].clone()
    }

    pub async fn members(&self) -> anyhow::Result<MembersResponse> {
        members(&self.config).await
    }

    /// Tries each server once, because one server may reach a machine that another cannot.
    pub async fn call(
        &self,
        daemon: Daemon<'_>,
        call: &Call,
        body: &[u8],
    ) -> Result<Status, Failure> {
        let uri = match daemon {
            Daemon::Server(id) => format!("{PATH}servers/{id}/{}", call.target()),
            Daemon::Node(name) => format!("{PATH}nodes/{name}/{}", call.target()),
        };
        let timeout = if *call == Call::Status {
            STATUS_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        let first = self.current.get();
        let mut failures = Vec::new();
        for index in (first..self.clients.len()).chain(0..first) {
            let request = send(&self.clients[index], call, &uri, body);
            let response = tokio::time::timeout(timeout, request).await;
            match response.context("no response").flatten() {
                Ok((404 | 405, _)) => failures.push((Cause::ServerTooOld, Failure::TooOld)),
                Ok((code, response_body)) => match interpret(code, &response_body) {
                    Err(failure @ Failure::Unreachable(_)) => {
                        failures.push((Cause::TargetUnreachable, failure))
                    }
                    result => {
                        self.current.set(index);
                        return result;
                    }
                },
                Err(error) => failures.push((
                    Cause::ServerUnreachable,
                    Failure::Unreachable(describe(&error)),
                )),
            }
        }
        let most_informative = failures.into_iter().min_by_key(|(cause, _)| *cause);
        Err(most_informative.map_or(Failure::TooOld, |(_, failure)| failure))
    }
}

async fn members(config: &Config) -> anyhow::Result<MembersResponse> {
    let mut client = ClusterClient::new(grpc::channel(config).await?);
    let response = tokio::time::timeout(STATUS_TIMEOUT, client.members(MembersRequest {})).await;
    let response = response.context("list the servers")?;
    match response {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == tonic::Code::PermissionDenied => {
            Err(Failure::Forbidden(status.message().to_owned()).into())
        }
        Err(status) => Err(member::refused(&status)),
    }
}

async fn send(
    client: &kube::Client,
    call: &Call,
    uri: &str,
    body: &[u8],
) -> anyhow::Result<(u16, Vec<u8>)> {
    let request = http::Request::builder().method(call.method()).uri(uri);
    let response = client.send(request.body(body.to_vec().into())?).await?;
    let code = response.status().as_u16();
    let body = Limited::new(response.into_body(), 2 * MAX_RESPONSE).collect();
    let body = body.await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    // A 404 for a deleted Node becomes a 409, so that it is not mistaken for a server without this
    // API.
    let is_gone = code == 404 && names_an_object(&body);
    Ok((if is_gone { 409 } else { code }, body.into()))
}

/// Whether `body` is a Kubernetes Status about one object, and not about an unknown path.
fn names_an_object(body: &[u8]) -> bool {
    let status = serde_json::from_slice::<kube::core::Status>(body);
    let details = status.ok().and_then(|status| status.details);
    details.is_some_and(|details| !details.name.is_empty())
}

fn interpret(code: u16, body: &[u8]) -> Result<Status, Failure> {
    match code {
        200 => serde_json::from_slice(body)
            .map_err(|error| Failure::Refused(format!("malformed response: {error}"))),
        401 | 403 => Err(Failure::Forbidden(message(body))),
        501 => Err(Failure::TooOld),
        429 | 500.. => Err(Failure::Unreachable(message(body))),
        _ => Err(Failure::Refused(message(body))),
    }
}

/// Returns the error message in `body`, shortened and with its control characters escaped.
fn message(body: &[u8]) -> String {
    let status = serde_json::from_slice::<kube::core::Status>(body);
    let text = status.map_or_else(
        |_| String::from_utf8_lossy(body).into(),
        |status| status.message,
    );
    plain(&text).chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::ApiError;

    #[test]
    fn a_deleted_node_is_told_from_an_unknown_path() {
        let deleted = ApiError::not_found_in("", "nodes", "node-1");
        assert!(names_an_object(&deleted.to_json()));
        assert!(!names_an_object(&ApiError::no_such_resource().to_json()));
        assert!(!names_an_object(b"404 page not found"));
    }
}
