//! *Freezes* the old cluster during a migration to Caravel: a ValidatingAdmissionPolicy denies
//! writes, so that none is lost after the export (ADR 102).
//!
//! The servers also coordinate through the policy. The *first server* is the one on which the
//! migration began.
//!
//! 1. The first server creates the policy ([`claim`]). Without a binding, it has no effect yet.
//! 2. Each server reports [`Phase::Ready`] in an annotation of the policy ([`announce`]).
//! 3. Once all are ready, the first server binds the policy ([`freeze`]), and exports the objects.
//! 4. The first server reports [`Phase::Released`]. The others see that, and report it too.
//!
//! The annotations stay writable while the cluster is frozen, because admission policies do not
//! apply to policy objects. Only administrators can write the policy.

use super::api::{Api, RequestError};
use super::object::digest;
use anyhow::{Context as _, Result, bail, ensure};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(crate) const POLICY_NAME: &str = "caravel-migration";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const FIRST_SERVER: &str = "caravel.io/first-server";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time for a write that was admitted before the freeze to be stored.
const IN_FLIGHT_WRITE_DELAY: Duration = Duration::from_secs(1);
const NOT_FOUND: u16 = 404;
const ALREADY_EXISTS: u16 = 409;

/// The old cluster's API server names the policy that denied a request only in the text of its response.
fn is_denied_by_policy(error: &RequestError) -> bool {
    error.message.contains(POLICY_NAME)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The server has imported its container images into Caravel, and waits for the export.
    Ready,
    /// The server knows that the export is complete, so it no longer needs the old API.
    Released,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Released => "released",
        }
    }
}

/// The policy's annotations, in which each server reports its phase.
pub struct Progress(Value);

impl Progress {
    /// Returns the servers that have not reached `phase`.
    pub fn behind<'a>(&self, servers: &'a [String], phase: Phase) -> Vec<&'a str> {
        let is_behind = |server: &&str| {
            let reported = self.0[annotation(server)].as_str();
            reported != Some(phase.name()) && reported != Some(Phase::Released.name())
        };
        servers
            .iter()
            .map(String::as_str)
            .filter(is_behind)
            .collect()
    }
}

/// The key of the annotation with a server's phase. The server's name is hashed, because it can be
/// too long for an annotation key.
fn annotation(server: &str) -> String {
    format!("caravel.io/server-{}", digest(server))
}

/// Makes `node` the first server, by creating the policy. Fails if another server has already done
/// that.
pub async fn claim(api: &Api, node: &str) -> Result<()> {
    let rule = |groups: Value, resource: &str| json!({"apiGroups": groups, "apiVersions": ["*"], "operations": ["CREATE", "UPDATE", "DELETE"], "resources": [resource]});
    let policy = json!({
        "metadata": {"name": POLICY_NAME, "annotations": {FIRST_SERVER: node}},
        "spec": {
            "matchConstraints": {
                "resourceRules": [rule(json!(["*"]), "*/*")],
                // Leases stay writable, because a component exits if it loses its Lease. Access
                // reviews, token reviews and token requests are allowed because they store nothing.
                "excludeResourceRules": [
                    rule(json!(["coordination.k8s.io", "authentication.k8s.io", "authorization.k8s.io"]), "*"),
                    rule(json!([""]), "serviceaccounts/token"),
                ],
            },
            "validations": [{
                // The API server and k3s may still write, because they must be able to start again
                // if the migration is reverted.
                "expression": "request.userInfo.username == 'system:apiserver' || request.userInfo.username.startsWith('system:k3s-')",
                "message": "this cluster is read-only while it moves to Caravel; `caravel migrate revert` on a server cancels the move",
            }],
        },
    });
    // If the policy already exists, its annotation tells whether this server created it.
    ignore_status(
        ALREADY_EXISTS,
        api.send(Method::POST, POLICIES, Some(policy)).await,
    )?;
    let stored = api.get(&format!("{POLICIES}/{POLICY_NAME}")).await?;
    let first = stored["metadata"]["annotations"][FIRST_SERVER]
        .as_str()
        .unwrap_or_default();
    ensure!(
        first == node,
        "the migration has begun on {first}: run the command that `caravel migrate` prints there, or cancel it there with `caravel migrate revert`"
    );
    Ok(())
}

/// Whether another server has begun a new migration, after the migration that began on `node` was
/// cancelled.
pub async fn is_superseded(api: &Api, node: &str) -> bool {
    let stored = api.get(&format!("{POLICIES}/{POLICY_NAME}")).await;
    stored.is_ok_and(|policy| policy["metadata"]["annotations"][FIRST_SERVER] != node)
}

/// Reports this server's phase, and returns the phases of all servers. The status 404 means that
/// the migration was cancelled.
pub async fn announce(api: &Api, node: &str, phase: Phase) -> Result<Progress, RequestError> {
    let patch = json!({"metadata": {"annotations": {annotation(node): phase.name()}}});
    let policy = api
        .send(
            Method::PATCH,
            &format!("{POLICIES}/{POLICY_NAME}"),
            Some(patch),
        )
        .await?;
    Ok(Progress(policy["metadata"]["annotations"].clone()))
}

/// Binds the policy, and returns once each API server in `urls` denies writes.
pub async fn freeze(api: &Api, urls: &[String]) -> Result<()> {
    let binding = json!({"metadata": {"name": POLICY_NAME}, "spec": {"policyName": POLICY_NAME, "validationActions": ["Deny"]}});
    ignore_status(
        ALREADY_EXISTS,
        api.send(Method::POST, BINDINGS, Some(binding)).await,
    )?;
    let deadline = Instant::now() + TIMEOUT;
    for url in urls {
        let server = api.at(url)?;
        // Each API server loads the binding with a delay. Repeat a dry-run write until it is
        // denied.
        loop {
            let path = "/api/v1/namespaces/kube-system/configmaps?dryRun=All";
            let object = json!({"metadata": {"generateName": "probe-"}});
            match server.send(Method::POST, path, Some(object)).await {
                Err(error) if is_denied_by_policy(&error) => break,
                _ if Instant::now() < deadline => sleep(Duration::from_millis(200)).await,
                Ok(_) => bail!(
                    "{url} still accepts writes: enable its admission plugin ValidatingAdmissionPolicy"
                ),
                Err(error) => {
                    return Err(error).with_context(|| format!("check that {url} denies writes"));
                }
            }
        }
    }
    sleep(IN_FLIGHT_WRITE_DELAY).await;
    Ok(())
}

pub async fn unfreeze(api: &Api) -> Result<(), RequestError> {
    ignore_status(
        NOT_FOUND,
        api.send(Method::DELETE, &format!("{BINDINGS}/{POLICY_NAME}"), None)
            .await,
    )
}

/// Unfreezes the cluster, and deletes the policy. The deletion tells any waiting server that the
/// migration is cancelled.
pub async fn cancel(api: &Api) -> Result<(), RequestError> {
    ignore_status(
        NOT_FOUND,
        api.send(Method::DELETE, &format!("{POLICIES}/{POLICY_NAME}"), None)
            .await,
    )?;
    unfreeze(api).await
}

fn ignore_status(code: u16, result: Result<Value, RequestError>) -> Result<(), RequestError> {
    match result {
        Err(error) if error.code != Some(code) => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_server_is_also_ready() {
        let progress = Progress(json!({annotation("a"): "ready", annotation("b"): "released"}));
        let servers = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(progress.behind(&servers, Phase::Ready), ["c"]);
        assert_eq!(progress.behind(&servers, Phase::Released), ["a", "c"]);
    }
}
