//! `caravel certificate revoke`: revokes a machine's credentials and deletes its Node.

use crate::cli::AdminArgs;
use crate::commands::quorum::member;
use caravel_rpc::cluster::v1::RevokeNodeRequest;

pub async fn run(admin: &AdminArgs, node: &str, force: bool) -> anyhow::Result<()> {
    let (_, mut client) = member::connect(admin).await?;
    let name = node.to_owned();
    let response = match client.revoke_node(RevokeNodeRequest { name, force }).await {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == tonic::Code::Unimplemented => anyhow::bail!(
            "this server runs a release that cannot revoke a machine: upgrade every server first"
        ),
        Err(status) => return Err(member::refused(&status)),
    };
    println!("The credentials of {node} are revoked, and its Node, if it had one, is deleted.");
    if !response.join_tokens.is_empty() {
        let ids = response.join_tokens.join(", ");
        println!("Deleted all join tokens ({ids}). `caravel token create` makes a new one.");
    }
    println!(
        "Replace the Secrets that the machine could read, and save a snapshot: restoring an earlier one on a new machine undoes the revocation."
    );
    for warning in response.warnings {
        eprintln!("warning: {warning}");
    }
    Ok(())
}
