//! The mount table of the calling thread. It is handled as bytes, because a pod chooses the name of the directory behind its `subPath`,
//! which need not be UTF-8.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Reads `/proc/thread-self/mountinfo`.
///
/// # Errors
/// The file cannot be read.
pub fn table() -> io::Result<Vec<u8>> {
    std::fs::read("/proc/thread-self/mountinfo")
}

/// Returns each mount point of `table`, with the `mountinfo` line that describes it.
pub fn mount_points(table: &[u8]) -> impl Iterator<Item = (PathBuf, &[u8])> {
    let lines = table.split(|byte| *byte == b'\n');
    lines.filter_map(|line| Some((unescape(line.split(|byte| *byte == b' ').nth(4)?), line)))
}

/// Decodes a path, in which the kernel writes spaces and similar characters as octal escapes such as `\040`.
fn unescape(mut rest: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some(first) = rest.first() {
        let digits = rest.get(1..4).filter(|_| *first == b'\\');
        let octal =
            digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        path.push(octal.unwrap_or(*first));
        rest = &rest[if octal.is_some() { 4 } else { 1 }..];
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn escaped_and_non_utf8_paths_are_parsed() {
        let table = b"1 0 0:1 /\xff /a\\040b\\134 rw\n2 1 0:2 / /\xfe\\9 rw\n";
        let found = super::mount_points(table).map(|mount| mount.0.as_os_str().as_bytes().to_vec());
        assert_eq!(Vec::from_iter(found), [&b"/a b\\"[..], b"/\xfe\\9"]);
    }
}
