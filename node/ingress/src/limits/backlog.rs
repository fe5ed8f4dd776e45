//! Counts the buffered data of an HTTP body, its *backlog*, against a client's memory limit.
//!
//! An [`Account`] tracks a connection's memory. A [`Charge`] is a number of bytes in an account,
//! and dropping the `Charge` releases them.
//!
//! The HTTP libraries do not report how much they buffer, so a body is charged the most that they
//! could buffer. The charge lasts only while a frame of the body waits to be written, because only
//! then can data pile up. All waiting frames share that one charge. An idle stream costs nothing.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::Version;

use crate::limits::shares::{
    Account, Charge, Full, INITIAL_BUFFER_BYTES, MAX_BUFFER_BYTES, STREAM_WINDOW,
};

pub(crate) struct Backlog {
    /// The account that is charged. A request and its response use the same one.
    client: Arc<Account>,
    /// The account of the connection on which the body arrives: a pod's, for a response.
    source: Arc<Account>,
    /// The most bytes that can be buffered for one body.
    capacity: usize,
    /// The charge that the unwritten frames own, if there are any.
    shared_charge: Weak<Charge>,
    /// A charge that is held until the body is first read.
    unread: Option<Arc<Charge>>,
}

/// Bytes together with a charge. The charge is released once the bytes are written and dropped.
pub(crate) struct Charged<T>(pub Bytes, pub T);

impl<T> AsRef<[u8]> for Charged<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Backlog {
    /// `version` is the HTTP version of the `source` connection.
    pub fn new(client: &Arc<Account>, source: &Arc<Account>, version: Version) -> Self {
        // At worst, the source's read buffers are full, and so is an HTTP/2 stream's window.
        let capacity = if version == Version::HTTP_2 {
            STREAM_WINDOW + MAX_BUFFER_BYTES
        } else {
            3 * MAX_BUFFER_BYTES
        };
        Self {
            client: client.clone(),
            source: source.clone(),
            capacity,
            shared_charge: Weak::new(),
            unread: None,
        }
    }

    /// Charges for a body until [`Self::release_advance_charge`], because the body may arrive
    /// before anything reads it.
    pub fn charge_in_advance(&mut self, length: Option<u64>) -> Result<(), Full> {
        if length != Some(0) {
            self.unread = Some(self.charge(length)?);
        }
        Ok(())
    }

    /// Releases the charge of [`Self::charge_in_advance`].
    pub fn release_advance_charge(&mut self) {
        self.unread = None;
    }

    /// Returns `data` with the charge attached. `rest` is the remaining length of the body, if
    /// known.
    pub fn charge_frame(&mut self, data: Bytes, rest: Option<u64>) -> Result<Bytes, Full> {
        // This frame was parsed from the source's read buffer, which now counts as empty.
        self.source.note_parsed();
        let unwritten_length = rest.map(|rest| rest.saturating_add(data.len() as u64));
        let charge = self.charge(unwritten_length)?;
        Ok(Bytes::from_owner(Charged(data, charge)))
    }

    fn charge(&mut self, length: Option<u64>) -> Result<Arc<Charge>, Full> {
        if let Some(charge) = self.shared_charge.upgrade() {
            return Ok(charge);
        }
        // Even a short frame keeps its whole read buffer alive, so charge at least the initial size
        // of a buffer.
        let bytes = length
            .unwrap_or(u64::MAX)
            .clamp(INITIAL_BUFFER_BYTES as u64, self.capacity as u64);
        let charge = Arc::new(self.client.charge(bytes as usize)?);
        self.shared_charge = Arc::downgrade(&charge);
        Ok(charge)
    }
}
