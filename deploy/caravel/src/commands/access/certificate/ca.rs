//! `caravel certificate rotate-ca` rotates the CA in two steps: the first adds a new CA, and
//! `--finish` drops the old one. `caravel certificate ca` shows the progress.

use crate::cli::{AdminArgs, Output};
use crate::commands::quorum::member::{self, refused};
use anyhow::bail;
use caravel_client::describe;
use caravel_diagnostics::plain::plain;
use caravel_rpc::cluster::v1::ca_holder::State;
use caravel_rpc::cluster::v1::{
    CaHolder, CaStatusRequest, CaStatusResponse, FinishCaRotationRequest, RotateCaRequest,
};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const POLL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most servers and nodes that a progress line lists by name.
const MAX_NAMES: usize = 5;

/// Runs one step of the rotation, and then waits up to `wait` seconds for the servers and nodes to
/// complete it.
pub async fn rotate(admin: &AdminArgs, finish: bool, force: bool, wait: u32) -> anyhow::Result<()> {
    let (_, mut client) = member::connect(admin).await?;
    if finish {
        let response = client
            .finish_ca_rotation(FinishCaRotationRequest { force })
            .await;
        response.map_err(|error| explain(&error))?;
        println!(
            "The old CA is dropped. Save a snapshot now: restoring an earlier one brings the old CA back."
        );
    } else {
        let response = client.rotate_ca(RotateCaRequest {}).await;
        response.map_err(|error| explain(&error))?;
        println!(
            "The new CA signs, and the old one is still trusted. Replace every copy of /etc/caravel/kubeconfig.yaml and every user's \
             certificate, then run `caravel certificate rotate-ca --finish`."
        );
    }
    if wait == 0 {
        return Ok(());
    }
    let deadline = Instant::now() + Duration::from_secs(wait.into());
    let mut last_printed = String::new();
    loop {
        let progress = match fetch_status(admin).await {
            Ok(status) => match pending(&status, finish) {
                Some(progress) => progress,
                None => {
                    report_completion(&status);
                    return Ok(());
                }
            },
            Err(error) => describe(&error),
        };
        if Instant::now() > deadline {
            bail!(
                "still {progress}. They follow when they can; `caravel certificate ca` shows the progress"
            );
        }
        if progress != last_printed {
            eprintln!("{progress}");
            last_printed = progress;
        }
        sleep(POLL).await;
    }
}

fn report_completion(status: &CaStatusResponse) {
    if status
        .nodes
        .iter()
        .any(|node| node.state() == State::MustRejoin)
    {
        eprintln!(
            "stock kubelets must join again (docs/operate/stock-kubelet.md); `caravel certificate ca` lists them"
        );
    }
    eprintln!("no server or node is left to wait for");
}

pub async fn show(admin: &AdminArgs, output: Output) -> anyhow::Result<()> {
    let status = fetch_status(admin).await?;
    match output {
        Output::Table => print!("{}", table(&status)),
        Output::Json => println!("{:#}", document(&status)),
    }
    Ok(())
}

/// Fetches the rotation's status over a new connection, because during a rotation the kubeconfig is
/// rewritten, and a server may fail.
async fn fetch_status(admin: &AdminArgs) -> anyhow::Result<CaStatusResponse> {
    let (_, mut client) = member::connect(admin).await?;
    let response = timeout(RESPONSE_TIMEOUT, client.ca_status(CaStatusRequest {})).await?;
    Ok(response.map_err(|error| explain(&error))?.into_inner())
}

fn explain(error: &tonic::Status) -> anyhow::Error {
    match error.code() {
        tonic::Code::Unimplemented => {
            anyhow::anyhow!(
                "this server runs a release that cannot rotate the CA: upgrade every server first"
            )
        }
        _ => refused(error),
    }
}

/// Each server and node, with its role. A [`CaHolder`] has its name and its rotation state.
fn servers_and_nodes(status: &CaStatusResponse) -> impl Iterator<Item = (&'static str, &CaHolder)> {
    let servers = status.servers.iter().map(|machine| ("server", machine));
    servers.chain(status.nodes.iter().map(|machine| ("node", machine)))
}

/// Describes the servers and nodes that the step still waits for, if any. After `--finish`, a node
/// with old certificates is locked out and cannot catch up, so it is not waited for.
fn pending(status: &CaStatusResponse, finished: bool) -> Option<String> {
    let behind = servers_and_nodes(status).filter(|(_, machine)| match machine.state() {
        State::Current | State::MustRejoin => false,
        State::OldCertificates => !finished,
        _ => true,
    });
    let names =
        Vec::from_iter(behind.map(|(role, machine)| format!("{role} {}", plain(&machine.name))));
    match names.len() {
        0 => None,
        1..=MAX_NAMES => Some(format!("waiting for {}", names.join(", "))),
        count => Some(format!("waiting for {count} servers and nodes")),
    }
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Current => "Current",
        State::OldCertificates => "OldCertificates",
        State::TrustsOldCa => "TrustsOldCA",
        State::Unreachable => "Unreachable",
        State::OlderRelease => "OlderRelease",
        State::MustRejoin => "MustRejoin",
        State::Unspecified => "Unknown",
    }
}

/// Formats the status. `plain` escapes control characters in the text that a server has sent.
fn table(status: &CaStatusResponse) -> String {
    let mut text = format!("CA:     {}\n", plain(&status.ca));
    if !status.previous_ca.is_empty() {
        let old = plain(&status.previous_ca);
        text +=
            &format!("Old CA: {old} (trusted until `caravel certificate rotate-ca --finish`)\n");
    }
    text += &format!("\n{:<7} {:<24} STATE\n", "ROLE", "NAME");
    for (role, machine) in servers_and_nodes(status) {
        text += &format!(
            "{role:<7} {:<24} {}\n",
            plain(&machine.name),
            state_name(machine.state())
        );
    }
    text
}

fn document(status: &CaStatusResponse) -> serde_json::Value {
    let list = |all: &[CaHolder]| {
        Vec::from_iter(
            all.iter()
                .map(|machine| json!({"name": machine.name, "state": state_name(machine.state())})),
        )
    };
    json!({
        "ca": status.ca,
        "previousCA": Some(&status.previous_ca).filter(|ca| !ca.is_empty()),
        "servers": list(&status.servers),
        "nodes": list(&status.nodes),
    })
}
