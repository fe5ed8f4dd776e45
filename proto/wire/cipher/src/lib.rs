//! A non-generic wrapper of XChaCha20-Poly1305, for encrypting data at rest.
//!
//! The `chacha20poly1305` crate is generic, so its code is compiled with the optimization level of
//! the calling crate. This wrapper is a crate of its own so that it can be optimized in every build
//! profile.

use chacha20poly1305::{AeadInOut as _, KeyInit as _, XChaCha20Poly1305};

/// The length of a nonce, in bytes.
pub const NONCE: usize = 24;
/// The length of an authentication tag, in bytes.
pub const TAG: usize = 16;

pub struct Cipher(XChaCha20Poly1305);

impl Cipher {
    pub fn new(key: [u8; 32]) -> Self {
        Self(XChaCha20Poly1305::new(&key.into()))
    }

    /// Encrypts `text` in place, and returns the tag that must follow it.
    pub fn encrypt(&self, nonce: &[u8; NONCE], associated: &[u8], text: &mut [u8]) -> [u8; TAG] {
        self.0
            .encrypt_inout_detached(nonce.into(), associated, text.into())
            .expect("texts are far shorter than the cipher's limit of 256 GiB")
            .into()
    }

    /// Decrypts `message` in place, and returns the plaintext. `message` consists of the nonce, the
    /// ciphertext and the tag. Returns `None` if it is not authentic.
    pub fn decrypt<'a>(&self, associated: &[u8], message: &'a mut [u8]) -> Option<&'a [u8]> {
        let (nonce, rest) = message.split_first_chunk_mut::<NONCE>()?;
        let (text, tag) = rest.split_last_chunk_mut::<TAG>()?;
        self.0
            .decrypt_inout_detached(
                (&*nonce).into(),
                associated,
                (&mut *text).into(),
                (&*tag).into(),
            )
            .ok()?;
        Some(text)
    }
}
