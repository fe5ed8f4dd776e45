//! Reads a call's message before tonic does, through the same pool and deadline as an HTTP body.

use crate::connection::body::{self, Body, ReadError};
use crate::connection::holder::Holder;
use crate::connection::inbox::{Charge, Inbox};
use http::Request;
use tonic::Status;

/// For health, reflection, and calls on objects without a user. Those may still be allowed by RBAC, and are audited if they are not.
pub(super) const SMALL: usize = 8 << 10;
/// Two certificate requests and a node's addresses.
pub(super) const JOIN: usize = 32 << 10;
/// gRPC's default.
pub(super) const LARGE: usize = 4 << 20;
/// A flag and the message's length.
const PREFIX: usize = 5;

/// Replaces the request's body with one in memory, of at most `limit` bytes.
pub(super) async fn read<'a>(
    inbox: &'a Inbox,
    holder: Holder,
    limit: usize,
    request: &mut Request<Body>,
) -> Result<Charge<'a>, ReadError> {
    let charge = inbox.open(holder, request.headers());
    let mut charge = charge.map_err(|_| ReadError::OverShare)?;
    let message = body::read_within(
        request.body_mut(),
        PREFIX + limit,
        announced,
        Some(&mut charge),
    )
    .await?;
    *request.body_mut() = body::full(message);
    Ok(charge)
}

fn announced(start: &[u8]) -> Option<usize> {
    let length = u32::from_be_bytes(*start.get(1..)?.first_chunk()?);
    Some(PREFIX.saturating_add(length as usize))
}

pub(super) fn status(error: &ReadError) -> Status {
    match error {
        ReadError::TooLarge(_) => {
            Status::resource_exhausted(format!("the message is too large: {error}"))
        }
        ReadError::OverShare => Status::resource_exhausted(error.to_string()),
        ReadError::Slow => Status::deadline_exceeded(error.to_string()),
        ReadError::Cut(_) => Status::cancelled(error.to_string()),
    }
}
