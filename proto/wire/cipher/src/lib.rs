//! XChaCha20-Poly1305 for data at rest, compiled once.
//!
//! The library is generic, so it gets the optimization level of the crate that calls it. This crate is optimized in every profile.

use chacha20poly1305::{AeadInOut as _, KeyInit as _, XChaCha20Poly1305};

pub const NONCE: usize = 24;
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

    /// Decrypts a nonce, a ciphertext and a tag in place, and returns the plaintext. `None` if they are not authentic.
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
