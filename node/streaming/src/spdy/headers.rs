//! Encodes and decodes SPDY header blocks. They are compressed by zlib with SPDY's own dictionary,
//! with one compressor for each direction of a connection. The dictionary is that of the SPDY/3
//! draft, section 2.6.10.1.
//!
//! An uncompressed block has the number of headers, and then each name and value with its length
//! in front. Every number has four bytes, big-endian:
//!
//! ```text
//! 1 | 10 "streamtype" | 5 "error"
//! ```

use std::collections::BTreeMap;

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};

use super::frame::FrameError;

static DICTIONARY: &[u8] = include_bytes!("dictionary.bin");
/// The size limit of an uncompressed header block. A larger one closes the connection.
const MAX_BLOCK: usize = 64 * 1024;
const WITH_ZLIB_HEADER: bool = true;

pub type Headers = BTreeMap<String, String>;

pub struct Inflate(Decompress);

impl Default for Inflate {
    fn default() -> Self {
        Inflate(Decompress::new(WITH_ZLIB_HEADER))
    }
}

impl Inflate {
    pub fn decode(&mut self, mut block: &[u8]) -> Result<Headers, FrameError> {
        let mut out = Vec::with_capacity(4096);
        // `decompress_vec` only fills the spare capacity of `out`, so double that when it is full.
        while !block.is_empty() {
            if out.len() == out.capacity() {
                if out.len() >= MAX_BLOCK {
                    return Err(FrameError::HeadersTooLarge);
                }
                out.reserve(out.capacity());
            }
            let (before_in, before_out) = (self.0.total_in(), out.len());
            match self
                .0
                .decompress_vec(block, &mut out, FlushDecompress::Sync)
            {
                Ok(_) => {}
                // zlib asks for the dictionary in the connection's first block.
                Err(error) if error.needs_dictionary().is_some() => {
                    self.0
                        .set_dictionary(DICTIONARY)
                        .map_err(|_| FrameError::Headers)?;
                }
                Err(_) => return Err(FrameError::Headers),
            }
            let used = (self.0.total_in() - before_in) as usize;
            // Without this check, input that zlib does not consume would loop forever.
            let is_stuck = used == 0 && out.len() == before_out && out.len() < out.capacity();
            if is_stuck {
                return Err(FrameError::Headers);
            }
            block = &block[used..];
        }
        // Drain the output that the decompressor still holds because the buffer was full.
        loop {
            if out.len() == out.capacity() {
                out.reserve(4096);
            }
            let before = out.len();
            let _ = self.0.decompress_vec(&[], &mut out, FlushDecompress::Sync);
            if out.len() == before {
                break;
            }
            if out.len() > MAX_BLOCK {
                return Err(FrameError::HeadersTooLarge);
            }
        }
        parse(&out)
    }
}

fn parse(mut bytes: &[u8]) -> Result<Headers, FrameError> {
    let mut headers = Headers::new();
    let count = read_u32(&mut bytes)?;
    for _ in 0..count {
        let name = read_string(&mut bytes)?.to_ascii_lowercase();
        headers.insert(name, read_string(&mut bytes)?);
    }
    Ok(headers)
}

fn read_u32(bytes: &mut &[u8]) -> Result<u32, FrameError> {
    let (head, rest) = bytes.split_first_chunk::<4>().ok_or(FrameError::Headers)?;
    *bytes = rest;
    Ok(u32::from_be_bytes(*head))
}

fn read_string(bytes: &mut &[u8]) -> Result<String, FrameError> {
    let length = read_u32(bytes)? as usize;
    if length > bytes.len() {
        return Err(FrameError::Headers);
    }
    let (text, rest) = bytes.split_at(length);
    *bytes = rest;
    String::from_utf8(text.to_vec()).map_err(|_| FrameError::Headers)
}

pub struct Deflate(Compress);

impl Default for Deflate {
    fn default() -> Self {
        let mut compress = Compress::new(Compression::default(), WITH_ZLIB_HEADER);
        // This can fail only after compression has started.
        let _ = compress.set_dictionary(DICTIONARY);
        Deflate(compress)
    }
}

impl Deflate {
    pub fn encode(&mut self, headers: &Headers) -> Result<Vec<u8>, FrameError> {
        let mut plain = Vec::new();
        plain.extend_from_slice(&(headers.len() as u32).to_be_bytes());
        for (name, value) in headers {
            for part in [name, value] {
                plain.extend_from_slice(&(part.len() as u32).to_be_bytes());
                plain.extend_from_slice(part.as_bytes());
            }
        }
        let mut out = Vec::with_capacity(plain.len() + 64);
        let mut rest = plain.as_slice();
        loop {
            let before = self.0.total_in();
            self.0
                .compress_vec(rest, &mut out, FlushCompress::Sync)
                .map_err(|_| FrameError::Headers)?;
            rest = &rest[(self.0.total_in() - before) as usize..];
            // Spare capacity in the output means that the flush is complete.
            if rest.is_empty() && out.len() < out.capacity() {
                return Ok(out);
            }
            out.reserve(1024);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_blocks_survive_a_round_trip() {
        let (mut deflate, mut inflate) = (Deflate::default(), Inflate::default());
        for size in [0usize, 5, 20_000, 3] {
            let headers: Headers = [
                ("streamtype".to_owned(), "error".to_owned()),
                ("x".to_owned(), "y".repeat(size)),
            ]
            .into();
            let block = deflate.encode(&headers).unwrap();
            assert_eq!(inflate.decode(&block).unwrap(), headers);
        }
        assert!(inflate.decode(b"nonsense").is_err());
    }

    #[test]
    fn a_decompression_bomb_is_refused() {
        let (mut deflate, mut inflate) = (Deflate::default(), Inflate::default());
        let headers: Headers = [("x".to_owned(), "y".repeat(1_000_000))].into();
        assert_eq!(
            inflate.decode(&deflate.encode(&headers).unwrap()),
            Err(FrameError::HeadersTooLarge)
        );
    }
}
