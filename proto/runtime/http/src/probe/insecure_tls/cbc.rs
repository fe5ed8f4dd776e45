//! The `TLS_ECDHE_*_WITH_AES_*_CBC_SHA` suites of TLS 1.2 (RFC 5246, 6.2.3.2), for HTTPS probes of
//! servers that support no other suite.
//!
//! The padding check is not constant-time. These suites are therefore only for probes, which do not
//! verify the server. They must never be offered on a connection that authenticates the server.
//!
//! A record has the following layout. Everything after the IV is encrypted. The padding fills the
//! last block, and each of its bytes is the padding's length minus one.
//!
//! ```text
//! random IV (16 bytes) | content | HMAC-SHA1 (20 bytes) | padding (1 byte or more)
//! ```

use std::marker::PhantomData;
use std::sync::LazyLock;

use aes::cipher::consts::U16;
use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, BlockSizeUser, KeyInit};
use aes::{Aes128, Aes256, Block};
use ring::hmac;
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, KeyBlockShape, MessageDecrypter,
    MessageEncrypter, OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload,
    Tls12AeadAlgorithm, UnsupportedOperationError, make_tls12_aad,
};
use rustls::crypto::ring::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 as ECDSA, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 as RSA,
};
use rustls::{
    CipherSuite, ConnectionTrafficSecrets, Error, SupportedCipherSuite, Tls12CipherSuite,
};

const BLOCK_LEN: usize = 16;
const MAC_LEN: usize = 20;

/// Key exchange, signatures and PRF are those of the GCM suite with the same kind of certificate.
static SUITES: LazyLock<Vec<Tls12CipherSuite>> = LazyLock::new(|| {
    let aes128: &dyn Tls12AeadAlgorithm = &Cbc::<Aes128>(PhantomData);
    let aes256: &dyn Tls12AeadAlgorithm = &Cbc::<Aes256>(PhantomData);
    let table = [
        (
            CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA,
            ECDSA,
            aes128,
        ),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA, RSA, aes128),
        (
            CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA,
            ECDSA,
            aes256,
        ),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA, RSA, aes256),
    ];
    let suites = table.into_iter().filter_map(|(suite, base, aead_alg)| {
        let SupportedCipherSuite::Tls12(base) = base else {
            return None;
        };
        let common = CipherSuiteCommon {
            suite,
            ..base.common
        };
        Some(Tls12CipherSuite {
            common,
            aead_alg,
            ..*base
        })
    });
    suites.collect()
});

pub(super) fn suites() -> impl Iterator<Item = SupportedCipherSuite> {
    SUITES.iter().map(SupportedCipherSuite::Tls12)
}

trait Aes:
    KeyInit
    + BlockCipherEncrypt
    + BlockCipherDecrypt
    + BlockSizeUser<BlockSize = U16>
    + Send
    + Sync
    + 'static
{
}
impl Aes for Aes128 {}
impl Aes for Aes256 {}

struct Cbc<C>(PhantomData<C>);

/// The keys of one direction.
struct Keys<C> {
    mac: hmac::Key,
    cipher: C,
}

/// rustls only knows AEAD ciphers, so `Cbc` poses as one. A CBC key block holds the two MAC keys
/// and then the two cipher keys, whereas an AEAD's key block holds the two keys and then the two
/// IVs. So rustls passes the MAC key as the "key", and the cipher key as the "IV".
impl<C: Aes> Tls12AeadAlgorithm for Cbc<C> {
    fn encrypter(&self, mac: AeadKey, key: &[u8], _: &[u8]) -> Box<dyn MessageEncrypter> {
        Box::new(Keys::<C>::new(&mac, key))
    }

    fn decrypter(&self, mac: AeadKey, key: &[u8]) -> Box<dyn MessageDecrypter> {
        Box::new(Keys::<C>::new(&mac, key))
    }

    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape {
            enc_key_len: MAC_LEN,
            fixed_iv_len: C::key_size(),
            explicit_nonce_len: 0,
        }
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

impl<C: Aes> Keys<C> {
    fn new(mac: &AeadKey, key: &[u8]) -> Self {
        Keys {
            mac: hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, mac.as_ref()),
            cipher: C::new_from_slice(key).expect("`key_block_shape` asks for the size of the key"),
        }
    }
}

/// The block before `start`, and the block that begins there. CBC XORs each plaintext block with
/// the ciphertext block before it, or with the IV for the first block.
fn blocks_at(record: &mut [u8], start: usize) -> (&Block, &mut Block) {
    let (blocks, _) = Block::slice_as_chunks_mut(&mut record[start - BLOCK_LEN..]);
    let (previous, rest) = blocks.split_at_mut(1);
    (&previous[0], &mut rest[0])
}

fn xor(block: &mut [u8], with: &[u8]) {
    block.iter_mut().zip(with).for_each(|(a, b)| *a ^= b);
}

impl<C: Aes> MessageEncrypter for Keys<C> {
    fn encrypt(
        &mut self,
        message: OutboundPlainMessage<'_>,
        sequence: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let content = message.payload.to_vec();
        // The MAC covers the same header fields as the associated data of an AEAD cipher.
        let header = make_tls12_aad(sequence, message.typ, message.version, content.len());
        let tag = hmac::sign(&self.mac, &[&header[..], &content].concat());
        let mut record = [
            &caravel_host::random::value::<[u8; BLOCK_LEN]>()[..],
            &content,
            tag.as_ref(),
        ]
        .concat();
        let padding = BLOCK_LEN - record.len() % BLOCK_LEN;
        record.resize(record.len() + padding, (padding - 1) as u8);
        for start in (BLOCK_LEN..record.len()).step_by(BLOCK_LEN) {
            let (previous, block) = blocks_at(&mut record, start);
            xor(block, previous);
            self.cipher.encrypt_block(block);
        }
        let payload = PrefixedPayload::from(&record[..]);
        Ok(OutboundOpaqueMessage::new(
            message.typ,
            message.version,
            payload,
        ))
    }

    fn encrypted_payload_len(&self, length: usize) -> usize {
        BLOCK_LEN + (length + MAC_LEN + 1).next_multiple_of(BLOCK_LEN)
    }
}

impl<C: Aes> MessageDecrypter for Keys<C> {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let record = &mut message.payload[..];
        // The shortest record has one block for the IV, and two for the MAC and the padding.
        if record.len() < 3 * BLOCK_LEN || !record.len().is_multiple_of(BLOCK_LEN) {
            return Err(Error::DecryptError);
        }
        // Decrypt in place from the last block, because each block needs its predecessor's
        // ciphertext.
        for start in (BLOCK_LEN..record.len()).step_by(BLOCK_LEN).rev() {
            let (previous, block) = blocks_at(record, start);
            self.cipher.decrypt_block(block);
            xor(block, previous);
        }
        let padding = usize::from(record[record.len() - 1]) + 1;
        let content_end = record.len().checked_sub(padding + MAC_LEN);
        let content_end = content_end
            .filter(|end| *end >= BLOCK_LEN)
            .ok_or(Error::DecryptError)?;
        let header = make_tls12_aad(
            sequence,
            message.typ,
            message.version,
            content_end - BLOCK_LEN,
        );
        let signed = [&header[..], &record[BLOCK_LEN..content_end]].concat();
        hmac::verify(
            &self.mac,
            &signed,
            &record[content_end..content_end + MAC_LEN],
        )
        .map_err(|_| Error::DecryptError)?;
        Ok(message.into_plain_message_range(BLOCK_LEN..content_end))
    }
}
