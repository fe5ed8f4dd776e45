//! Parses one line of a CRI log: `<timestamp> <stdout|stderr> <F|P> <content>`, where `F` marks a
//! full line and `P` a partial one. Upstream: `parseCRILog` in
//! `pkg/kubelet/kuberuntime/logs/logs.go`.

use jiff::Timestamp;

#[derive(Debug, PartialEq, Eq)]
pub struct Line<'a> {
    pub timestamp: &'a str,
    pub stderr: bool,
    /// More of the same line follows.
    pub partial: bool,
    pub content: &'a [u8],
}

/// Parses `line`, which must not include its newline. Returns `None` if it is malformed, for
/// example because a full disk cut the write short.
pub fn parse(line: &[u8]) -> Option<Line<'_>> {
    let (timestamp, rest) = split_at_space(line)?;
    let (stream, rest) = split_at_space(rest)?;
    let (tags, content) = split_at_space(rest).unwrap_or((rest, b""));
    let stderr = match stream {
        b"stdout" => false,
        b"stderr" => true,
        _ => return None,
    };
    // Further tags may follow the first, separated by colons.
    let partial = match tags.split(|byte| *byte == b':').next()? {
        b"P" => true,
        b"F" => false,
        _ => return None,
    };
    Some(Line {
        timestamp: std::str::from_utf8(timestamp).ok()?,
        stderr,
        partial,
        content,
    })
}

fn split_at_space(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b' ')?;
    Some((&bytes[..end], &bytes[end + 1..]))
}

impl Line<'_> {
    /// Whether the line is older than `since`. This is false if the timestamp cannot be parsed,
    /// because showing such a line is better than losing it.
    pub fn is_before(&self, since: Timestamp) -> bool {
        self.timestamp
            .parse::<Timestamp>()
            .is_ok_and(|time| time < since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_lines_are_parsed_and_malformed_ones_are_not() {
        let line = parse(b"2026-01-02T03:04:05.6Z stderr P:x a b").unwrap();
        assert_eq!(
            line,
            Line {
                timestamp: "2026-01-02T03:04:05.6Z",
                stderr: true,
                partial: true,
                content: b"a b"
            }
        );
        assert!(line.is_before("2026-01-02T03:04:06Z".parse().unwrap()));
        assert!(!line.is_before("2026-01-02T03:04:05Z".parse().unwrap()));
        assert_eq!(parse(b"T stdout F ").unwrap().content, b"");
        for bad in [&b""[..], b"x", b"T other F a", b"T stdout X a"] {
            assert_eq!(parse(bad), None);
        }
    }
}
