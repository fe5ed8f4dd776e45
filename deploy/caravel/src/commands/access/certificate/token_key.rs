//! `caravel certificate rotate-token-key`: the two steps of a rotation of the key that signs service account tokens.

use crate::cli::AdminArgs;
use crate::commands::quorum::member;
use caravel_rpc::cluster::v1::RotateTokenKeyRequest;

pub async fn rotate(admin: &AdminArgs, finish: bool, force: bool) -> anyhow::Result<()> {
    let (_, mut client) = member::connect(admin).await?;
    let response = client.rotate_token_key(RotateTokenKeyRequest { finish, force });
    response.await.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => anyhow::anyhow!("this server runs a release that cannot rotate the token key: upgrade every server first"),
        _ => member::refused(&status),
    })?;
    if finish {
        println!(
            "The old key is dropped. Save a snapshot now: restoring an earlier one brings the old key back."
        );
    } else {
        println!(
            "The new key signs, and pods and token Secrets get new tokens. Replace the tokens that are used outside the cluster, \
             then run `caravel certificate rotate-token-key --finish` in an hour or later."
        );
    }
    Ok(())
}
