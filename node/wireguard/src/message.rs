//! Caravel's own datagrams on WireGuard's port. *Probes* are the pings and pongs with which nodes
//! test their paths to each other. A *relay* datagram wraps a payload, so that a third node can
//! forward it. The first byte of each datagram is its type. All these types are at least
//! [`FIRST_CARAVEL_TYPE`], so WireGuard ignores the datagrams.
//!
//! | Type | After the type byte |
//! |---|---|
//! | ping, pong | 3 zero bytes, the six numbers of [`Probe`] in 8 bytes each, 16 bytes of HMAC-SHA-256 |
//! | relay | a zero byte, the payload's length in 2 bytes, the source's and the destination's ID in 8 each, the payload |
//!
//! Numbers are big-endian. A payload is a probe or a WireGuard message.

use ring::hmac;

use crate::keys::NodeId;

pub(crate) const FIRST_CARAVEL_TYPE: u8 = 0xc0;
const PING: u8 = FIRST_CARAVEL_TYPE;
const PONG: u8 = FIRST_CARAVEL_TYPE + 1;
const RELAY: u8 = FIRST_CARAVEL_TYPE + 2;

pub(crate) const RELAY_HEADER: usize = 20;
/// A probe's six numbers follow the type byte and three zero bytes.
const NUMBERS_OFFSET: usize = 4;
const SIGNED_LENGTH: usize = NUMBERS_OFFSET + 6 * 8;
const TAG_LENGTH: usize = 16;
const PROBE_LENGTH: usize = SIGNED_LENGTH + TAG_LENGTH;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub is_pong: bool,
    pub from: NodeId,
    /// The sender's *epoch*: a random number that changes when the sender has lost its WireGuard
    /// sessions with the receiver.
    pub epoch: u64,
    /// The receiver's epoch, as far as the sender knows.
    pub known_epoch: u64,
    /// Milliseconds since the pinging process started. A pong copies `time`, `via` and `token` from
    /// the ping.
    pub time: u64,
    /// The ID of the relay, or 0 on a direct route.
    pub via: NodeId,
    /// A value that only the pinging node can compute. By repeating it, the pong proves that the
    /// ping arrived at the address to which it was sent.
    pub token: u64,
}

impl Probe {
    pub fn sign(&self, key: &hmac::Key) -> Vec<u8> {
        let mut bytes = vec![if self.is_pong { PONG } else { PING }, 0, 0, 0];
        let Self {
            from,
            epoch,
            known_epoch,
            time,
            via,
            token,
            ..
        } = *self;
        let numbers = [from, epoch, known_epoch, time, via, token];
        bytes.extend(numbers.into_iter().flat_map(u64::to_be_bytes));
        let tag = hmac::sign(key, &bytes);
        bytes.extend(&tag.as_ref()[..TAG_LENGTH]);
        bytes
    }

    /// Parses and authenticates a probe. `key_of` returns the key of the node that the probe names
    /// as its sender.
    pub fn verify<'a>(
        datagram: &[u8],
        key_of: impl FnOnce(NodeId) -> Option<&'a hmac::Key>,
    ) -> Option<Self> {
        if datagram.len() != PROBE_LENGTH || ![PING, PONG].contains(&datagram[0]) {
            return None;
        }
        let [from, epoch, known_epoch, time, via, token] =
            std::array::from_fn(|index| u64_at(datagram, NUMBERS_OFFSET + 8 * index));
        let (signed, tag) = datagram.split_at(SIGNED_LENGTH);
        let expected = hmac::sign(key_of(from)?, signed);
        // Compare in constant time.
        let differences = tag.iter().zip(expected.as_ref()).map(|(a, b)| a ^ b);
        let is_authentic = differences.fold(0, |all, bits| all | bits) == 0;
        is_authentic.then_some(Self {
            is_pong: datagram[0] == PONG,
            from,
            epoch,
            known_epoch,
            time,
            via,
            token,
        })
    }
}

/// The sender and the recipient of a relayed datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
}

impl Envelope {
    pub fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
        }
    }

    pub fn header(self, length: usize) -> [u8; RELAY_HEADER] {
        let mut header = [0; RELAY_HEADER];
        header[0] = RELAY;
        header[2..4].copy_from_slice(&(length as u16).to_be_bytes());
        header[4..12].copy_from_slice(&self.from.to_be_bytes());
        header[12..].copy_from_slice(&self.to.to_be_bytes());
        header
    }

    pub fn wrap(self, payload: &[u8]) -> Vec<u8> {
        [&self.header(payload.len()), payload].concat()
    }

    /// Returns the envelope of the first relayed datagram in `bytes`, and that datagram including
    /// its header. More datagrams may follow, because receive offload coalesces datagrams, even on
    /// a raw socket.
    pub fn first(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let header = bytes
            .get(..RELAY_HEADER)
            .filter(|header| header[0] == RELAY)?;
        let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let (from, to) = (u64_at(header, 4), u64_at(header, 12));
        Some((Self { from, to }, bytes.get(..RELAY_HEADER + length)?))
    }
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..].first_chunk().copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_with_any_bit_changed_or_missing_is_refused() {
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
        let probe = Probe {
            is_pong: true,
            from: 1,
            epoch: 2,
            known_epoch: 3,
            time: 4,
            via: 5,
            token: 6,
        };
        let signed = probe.sign(&key);
        assert_eq!(Probe::verify(&signed, |_| Some(&key)), Some(probe));
        for bit in 0..signed.len() * 8 {
            let mut changed = signed.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Probe::verify(&changed, |_| Some(&key)), None);
            assert_eq!(Probe::verify(&signed[..bit / 8], |_| Some(&key)), None);
        }
    }

    #[test]
    fn coalesced_datagrams_are_split_and_a_truncated_one_is_refused() {
        let envelope = Envelope { from: 1, to: 2 };
        let first = envelope.wrap(b"first");
        let joined = [first.clone(), envelope.wrap(b"second")].concat();
        assert_eq!(Envelope::first(&joined), Some((envelope, &first[..])));
        for length in 0..first.len() {
            assert_eq!(Envelope::first(&first[..length]), None);
        }
    }
}
