//! Reads the server name from a TLS ClientHello, without validating the rest (RFC 8446, 4.1.2; RFC
//! 6066, 3). The rest is not validated because, with TLS passthrough, only the backend decides
//! which versions and algorithms are acceptable.

const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: [u8; 2] = [0, 0];
const HOST_NAME: u8 = 0;

/// Returns the server name (SNI) in lower case, or an empty string if the ClientHello has no name.
/// Returns `None` unless `bytes` start with a whole ClientHello.
pub fn server_name(mut bytes: &[u8]) -> Option<String> {
    // A ClientHello can span several records, so join their contents. A record has a type (1 byte),
    // a version (2 bytes), and its content as a vector: a length, followed by that many bytes.
    let mut messages = Vec::new();
    while let Some([HANDSHAKE_RECORD, _, _]) = take(&mut bytes, 3)
        && let Some(fragment) = vector(&mut bytes, 2)
    {
        messages.extend_from_slice(fragment);
    }
    // A handshake message has a type, and a body with a 3-byte length.
    let mut hello = vector(&mut messages.strip_prefix(&[CLIENT_HELLO])?, 3)?;
    // Skip the version (2 bytes) and the random value (32 bytes).
    take(&mut hello, 34)?;
    // Skip the session ID, the cipher suites and the compression methods.
    for width in [1, 2, 1] {
        vector(&mut hello, width)?;
    }
    // The extensions are optional. Each has a 2-byte type and a vector.
    let mut extensions = vector(&mut hello, 2).unwrap_or_default();
    while let Some(kind) = take(&mut extensions, 2) {
        let mut content = vector(&mut extensions, 2)?;
        if kind == SERVER_NAME {
            // The content is a list of names, each with a type byte. Only the first name is read.
            let mut entry = vector(&mut content, 2)?.strip_prefix(&[HOST_NAME])?;
            let name = str::from_utf8(vector(&mut entry, 2)?).ok()?;
            return Some(name.to_ascii_lowercase());
        }
    }
    Some(String::new())
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Takes a length-prefixed vector from `bytes`. The length is big-endian and has `width` bytes.
fn vector<'a>(bytes: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let digits = take(bytes, width)?.iter();
    let length = digits.fold(0, |length, digit| (length << 8) | usize::from(*digit));
    take(bytes, length)
}
