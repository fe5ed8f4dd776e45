//! Starts and finishes a rotation of the key that signs service account tokens (docs/adr/049).
//!
//! Each step is one write to the datastore. The start adds a new key, while tokens of the previous
//! key stay valid. The finish drops the previous key. The keys are stored in PEM form, in one
//! record with the cluster's CAs.

use super::rotation::{internal, write};
use super::stored;
use caravel_auth::Authority;
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::token::KeyRotation;
use caravel_peers::membership::Membership;
use caravel_rpc::cluster::v1::RotateTokenKeyRequest;
use caravel_store::{Replica, Target};
use tonic::Status;

/// The minimum seconds between the start and the finish. In this time, nodes renew the tokens that
/// have the default lifetime, and pods reload their tokens.
const MIN_OVERLAP_SECONDS: i64 = 3600;

pub(crate) async fn rotate(
    membership: &Membership,
    request: RotateTokenKeyRequest,
) -> Result<(), Status> {
    let store = membership.store();
    let snapshot = store.fresh_snapshot().await;
    let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
    let record = stored(&snapshot).map_err(internal)?;
    let (mut pem, revision) = record.ok_or_else(|| Status::internal("the cluster has no CA"))?;
    let now = caravel_api::time::now().as_second();
    check_step(pem.token_rotation.as_ref(), request, now).map_err(Status::failed_precondition)?;
    if !request.finish {
        check_servers(membership)
            .await
            .map_err(Status::failed_precondition)?;
        let authority = Authority::load(&pem, DEFAULT_ISSUER).map_err(internal)?;
        pem = authority.with_new_token_key(now).map_err(internal)?;
    } else if let Some(rotation) = &mut pem.token_rotation {
        rotation.previous = None;
    }
    write(store, pem, revision).await?;
    tracing::info!(
        finished = request.finish,
        "rotated the key for service account tokens"
    );
    Ok(())
}

/// Checks that the requested step may follow `last`, the latest rotation. That rotation is still in
/// progress if its `previous` key is set.
fn check_step(
    last: Option<&KeyRotation>,
    request: RotateTokenKeyRequest,
    now: i64,
) -> Result<(), &'static str> {
    match (
        last.filter(|rotation| rotation.previous.is_some()),
        request.finish,
    ) {
        (Some(_), false) => Err(
            "a rotation of the token key is in progress: `caravel certificate rotate-token-key --finish` completes it",
        ),
        (None, true) => Err("no rotation of the token key is in progress"),
        (Some(rotation), true)
            if !request.force && now < rotation.started + MIN_OVERLAP_SECONDS =>
        {
            Err(
                "the rotation started less than an hour ago, so pods may still use old tokens: wait, or add --force",
            )
        }
        (Some(_), true) | (None, false) => Ok(()),
    }
}

/// Checks that every other server is reachable, and runs a release that picks up a new token key.
async fn check_servers(membership: &Membership) -> Result<(), String> {
    let store = membership.store();
    for Replica { id, address, .. } in store.members().list() {
        if id == store.identity().node {
            continue;
        }
        match membership
            .transport()
            .observe(&Target { id, address })
            .await
        {
            Ok(seen) if seen.follows_token_key => {}
            Ok(_) => {
                return Err(format!(
                    "server {id} runs a release that cannot rotate the token key: upgrade it first"
                ));
            }
            Err(_) => {
                return Err(format!(
                    "server {id} is unreachable: start it, or remove it with `caravel member remove`"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_alternate_and_the_old_key_stays_for_an_hour() {
        let stored = include_str!("../../../../tests/upgrade/formats/token-rotation.json");
        let [started, finished]: [KeyRotation; 2] = serde_json::from_str(stored).unwrap();
        let request = |finish, force| RotateTokenKeyRequest { finish, force };
        let (start, forced_start) = (request(false, false), request(false, true));
        let (finish, forced_finish) = (request(true, false), request(true, true));
        for (last, request, elapsed, allowed) in [
            (None, start, 0, true),
            (None, forced_finish, 0, false),
            (Some(&started), forced_start, 9000, false),
            (Some(&started), finish, 3599, false),
            // The clock was set back.
            (Some(&started), finish, -9000, false),
            (Some(&started), finish, 3600, true),
            (Some(&started), forced_finish, 0, true),
            (Some(&finished), forced_finish, 9000, false),
            (Some(&finished), start, 0, true),
        ] {
            let result = check_step(last, request, started.started + elapsed);
            assert_eq!(result.is_ok(), allowed, "{last:?} {request:?} {elapsed}");
        }
    }
}
