//! Reads a call's message before tonic does, so that it is subject to the same memory pool and
//! deadline as an HTTP body.

use crate::connection::body::{self, Body, ReadError};
use crate::connection::holder::Holder;
use crate::connection::inbox::{Charge, Inbox};
use http::Request;
use tonic::Status;

/// The size limit for Health, reflection, and anonymous calls to Objects. RBAC may still allow the
/// latter, and they are audited if it does not.
pub(super) const SMALL: usize = 8 << 10;
/// The size limit for Join, which fits two certificate requests and a node's addresses.
pub(super) const JOIN: usize = 32 << 10;
/// The size limit for other calls, which is gRPC's default.
pub(super) const LARGE: usize = 4 << 20;
/// The size of a message's prefix: the compression flag and the length.
const PREFIX: usize = 5;

/// Reads a message of at most `limit` bytes, and replaces the request's body with the buffered
/// copy.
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
        announced_length,
        Some(&mut charge),
    )
    .await?;
    *request.body_mut() = body::full(message);
    Ok(charge)
}

fn announced_length(start: &[u8]) -> Option<usize> {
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
