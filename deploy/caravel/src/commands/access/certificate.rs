//! `caravel certificate`: lists the cluster's certificates with their expiry, and rotates the CA,
//! the service account token key and the keys for encryption at rest.
//!
//! The gRPC API calls encryption at rest *sealing*, and identifies each key by a number.

mod ca;
mod revoke;
mod token_key;

use crate::cli::{CertificateCommand, Output};
use crate::commands::quorum::member;
use anyhow::bail;
use caravel_client::describe;
use caravel_client::grpc::Channel;
use caravel_diagnostics::certificate::{CertificateStatus, all, display_name};
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::{RotateKeysRequest, SealingRequest, SealingResponse};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long `rotate-keys` waits for the servers.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(500);

pub async fn run(command: CertificateCommand) -> anyhow::Result<()> {
    match command {
        CertificateCommand::List { admin, output } => {
            let certificates = all(&super::kubeconfig::load::with_ca(&admin)?).await;
            match output {
                Output::Table => print!("{}", table(&certificates)),
                Output::Json => println!("{:#}", document(&certificates)),
            }
        }
        CertificateCommand::Ca { admin, output } => ca::show(&admin, output).await?,
        CertificateCommand::Revoke { admin, node, force } => {
            revoke::run(&admin, &node, force).await?
        }
        CertificateCommand::RotateCa {
            admin,
            finish,
            force,
            wait,
        } => ca::rotate(&admin, finish, force, wait).await?,
        CertificateCommand::RotateTokenKey {
            admin,
            finish,
            force,
        } => token_key::rotate(&admin, finish, force).await?,
        CertificateCommand::Keys { admin, output } => {
            let (_, mut client) = member::connect(&admin).await?;
            let sealing = fetch_sealing(&mut client).await?;
            match output {
                Output::Table => print!("{}", keys_table(&sealing)),
                Output::Json => println!("{:#}", keys_document(&sealing)),
            }
        }
        CertificateCommand::RotateKeys { admin, no_wait } => {
            let (_, mut client) = member::connect(&admin).await?;
            let response = client.rotate_keys(RotateKeysRequest {}).await;
            let key = response
                .map_err(|status| member::refused(&status))?
                .into_inner()
                .key;
            if !no_wait {
                wait_for_rotation(&mut client, key).await?;
            }
            println!("key {key}");
        }
    }
    Ok(())
}

async fn fetch_sealing(client: &mut ClusterClient<Channel>) -> anyhow::Result<SealingResponse> {
    let response = client.sealing(SealingRequest {}).await;
    Ok(response
        .map_err(|status| member::refused(&status))?
        .into_inner())
}

/// Waits until every server encrypts with `key` or a later one, and needs no other key.
async fn wait_for_rotation(client: &mut ClusterClient<Channel>, key: u32) -> anyhow::Result<()> {
    let deadline = Instant::now() + ROTATION_TIMEOUT;
    let mut last_printed = String::new();
    loop {
        let pending = match fetch_sealing(client).await {
            Ok(sealing) => pending_step(&sealing, key),
            Err(error) => Some(describe(&error)),
        };
        let Some(pending) = pending else {
            return Ok(());
        };
        if Instant::now() > deadline {
            bail!(
                "the rotation has not finished: {pending}. It continues in the background; `caravel certificate keys` shows its progress"
            );
        }
        if pending != last_printed {
            eprintln!("{pending}");
            last_printed = pending;
        }
        sleep(POLL).await;
    }
}

/// Describes what the rotation to `key` still waits for. Returns `None` once it is complete.
fn pending_step(sealing: &SealingResponse, key: u32) -> Option<String> {
    let names_where = |pick: &dyn Fn(&caravel_rpc::cluster::v1::MemberSealing) -> bool| -> String {
        let members = sealing.members.iter().filter(|member| pick(member));
        let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
        names.join(", ")
    };
    if sealing.key < key {
        let silent = names_where(&|member| !member.reached);
        return Some(match silent.as_str() {
            "" => "distributing the new key to all servers".to_owned(),
            silent => {
                format!("the new key is used once every server has it; no response from {silent}")
            }
        });
    }
    // A server is done once it has re-encrypted its older data and holds only the new key.
    let behind = names_where(&|member| {
        !member.reached || member.key < key || member.resealing || member.holds.len() > 1
    });
    (!behind.is_empty()).then(|| format!("re-encrypting data on {behind}"))
}

fn keys_table(sealing: &SealingResponse) -> String {
    let mut text = format!(
        "{:<4} {:<16} {:<5} {:<12} ENCRYPTED\n",
        "ID", "NAME", "KEY", "HOLDS"
    );
    for member in &sealing.members {
        let holds: Vec<String> = member.holds.iter().map(u32::to_string).collect();
        let (key, holds, state) = match (member.reached, member.resealing) {
            (false, _) => ("-".to_owned(), "-".to_owned(), "no response"),
            (true, true) => (
                member.key.to_string(),
                holds.join(","),
                "partly by an older key",
            ),
            (true, false) => (member.key.to_string(), holds.join(","), "all by this key"),
        };
        text.push_str(&format!(
            "{:<4} {:<16} {key:<5} {holds:<12} {state}\n",
            member.id, member.name
        ));
    }
    if sealing.next > 0 {
        text.push_str(&format!("key {} is being distributed\n", sealing.next));
    }
    text
}

fn keys_document(sealing: &SealingResponse) -> serde_json::Value {
    let members = sealing.members.iter().map(|member| {
        json!({
            "id": member.id,
            "name": member.name,
            "reached": member.reached,
            "key": member.key,
            "holds": member.holds,
            "resealing": member.resealing,
        })
    });
    json!({
        "key": sealing.key,
        "next": sealing.next,
        "members": members.collect::<Vec<_>>(),
    })
}

fn format_time(seconds: i64) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |at| at.to_string())
}

fn table(certificates: &[CertificateStatus]) -> String {
    let now = caravel_host::clock::machine_now().as_second();
    let mut text = format!("{:<28} {:<22} DAYS LEFT\n", "CERTIFICATE", "EXPIRES");
    for certificate in certificates {
        let (ends, left) = match &certificate.span {
            Ok(span) => (
                format_time(span.until),
                ((span.until - now) / 86_400).to_string(),
            ),
            Err(why) => ("-".to_owned(), why.to_string()),
        };
        let name = display_name(&certificate.whose);
        text.push_str(&format!("{name:<28} {ends:<22} {left}\n"));
    }
    text
}

fn document(certificates: &[CertificateStatus]) -> serde_json::Value {
    let entries = certificates.iter().map(|certificate| match &certificate.span {
        Ok(span) => {
            json!({ "certificate": certificate.whose, "begins": format_time(span.from), "ends": format_time(span.until) })
        }
        Err(why) => json!({ "certificate": certificate.whose, "error": why.to_string() }),
    });
    json!({ "certificates": entries.collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_rpc::cluster::v1::MemberSealing;

    #[test]
    fn a_rotation_is_done_when_no_server_needs_the_old_key() {
        const OLD: u32 = 1;
        const NEW: u32 = 2;
        let using = |name: &str, key: u32| MemberSealing {
            id: 1,
            name: name.into(),
            reached: true,
            key,
            holds: vec![key],
            resealing: false,
        };
        let silent = MemberSealing {
            reached: false,
            holds: Vec::new(),
            ..using("b", 0)
        };
        let reencrypting = MemberSealing {
            holds: vec![OLD, NEW],
            resealing: true,
            ..using("a", NEW)
        };
        let cluster_using = |key, members: Vec<MemberSealing>| SealingResponse {
            key,
            next: 0,
            members,
        };
        let cases = [
            (
                cluster_using(OLD, vec![using("a", OLD)]),
                Some("distributing"),
            ),
            (cluster_using(OLD, vec![silent]), Some("no response from b")),
            (
                cluster_using(NEW, vec![reencrypting, using("b", NEW)]),
                Some("re-encrypting data on a"),
            ),
            (cluster_using(NEW, vec![using("a", NEW)]), None),
        ];
        for (sealing, expected) in cases {
            let message = pending_step(&sealing, NEW);
            match expected {
                Some(expected) => assert!(
                    message
                        .clone()
                        .is_some_and(|message| message.contains(expected)),
                    "{message:?}"
                ),
                None => assert_eq!(message, None),
            }
        }
    }
}
