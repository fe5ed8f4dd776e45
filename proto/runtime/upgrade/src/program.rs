//! Facts about a program's file: its checksum and its architecture.

use ring::digest;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;

/// The running program, even if its file was replaced or deleted.
pub(crate) const PROC_SELF_EXE: &str = "/proc/self/exe";

/// SHA-256, in lower-case hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checksum(String);

impl Checksum {
    /// # Errors
    /// The file cannot be read.
    pub fn of(path: &Path) -> io::Result<Self> {
        // Unlike sha2, ring is fast even on CPUs without SHA instructions.
        let mut hasher = digest::Context::new(&digest::SHA256);
        let mut file = BufReader::with_capacity(64 << 10, File::open(path)?);
        while !file.fill_buf()?.is_empty() {
            hasher.update(file.buffer());
            file.consume(file.buffer().len());
        }
        Ok(Self(hex::encode(hasher.finish())))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A text that is not a SHA-256 checksum.
#[derive(Debug, thiserror::Error)]
#[error("expected 64 hexadecimal digits")]
pub struct BadChecksum;

impl std::str::FromStr for Checksum {
    type Err = BadChecksum;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            Ok(Self(text.to_ascii_lowercase()))
        } else {
            Err(BadChecksum)
        }
    }
}

impl std::fmt::Display for Checksum {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// A file that is not a supported binary. The caller prints the message after the file's name.
#[derive(Debug, thiserror::Error)]
pub enum UnsupportedFile {
    #[error("is a binary for an unsupported architecture")]
    Architecture,
    #[error("is a package: install it on each machine with the package manager")]
    Package,
    #[error("is a compressed archive: unpack it, and name the binary in it")]
    Archive,
    #[error("is not a Linux binary")]
    Other,
}

/// The architecture of a file that starts with `head`, as [`std::env::consts::ARCH`] names it.
///
/// # Errors
/// The file is not a supported binary.
pub fn architecture(head: &[u8]) -> Result<&'static str, UnsupportedFile> {
    // The field `e_machine` of the ELF header.
    const MACHINE: std::ops::Range<usize> = 18..20;
    if head.starts_with(b"\x7fELF") {
        return match head.get(MACHINE) {
            Some([0x3e, 0]) => Ok("x86_64"),
            Some([0xb7, 0]) => Ok("aarch64"),
            _ => Err(UnsupportedFile::Architecture),
        };
    }
    Err(match head {
        // The magic numbers of .deb and .rpm files.
        [b'!', b'<', b'a', b'r', b'c', b'h', ..] | [0xed, 0xab, 0xee, 0xdb, ..] => {
            UnsupportedFile::Package
        }
        [0x1f, 0x8b, ..] => UnsupportedFile::Archive,
        _ => UnsupportedFile::Other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_recognized_by_their_first_bytes() {
        let own = std::fs::read(PROC_SELF_EXE).unwrap();
        assert_eq!(architecture(&own).unwrap(), std::env::consts::ARCH);
        for (head, expected) in [
            (&b"\x7fELF"[..], "unsupported architecture"),
            (b"!<arch>\ndebian-binary", "is a package"),
            (b"\x1f\x8b\x08", "archive"),
            (b"<!DOCTYPE html>", "not a Linux binary"),
            (b"", "not a Linux binary"),
        ] {
            assert!(
                architecture(head)
                    .unwrap_err()
                    .to_string()
                    .contains(expected)
            );
        }
    }
}
