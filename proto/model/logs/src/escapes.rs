//! Removes terminal escape sequences from log lines.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::{Regex, bytes};

/// The line without the terminal's CSI and OSC escape sequences. This is the text that the web UI
/// shows (`printable` in `ui/src/format.ts`).
pub(crate) fn visible(line: &[u8]) -> Cow<'_, [u8]> {
    static SEQUENCE: LazyLock<bytes::Regex> = LazyLock::new(|| {
        bytes::Regex::new(r"(?-u)\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\))")
            .expect("a valid constant")
    });
    if line.contains(&0x1b) {
        SEQUENCE.replace_all(line, &b""[..])
    } else {
        Cow::Borrowed(line)
    }
}

/// The text without escape sequences for colours and styles. It also removes "erase in line", which
/// grep and GCC write after each of them.
#[must_use]
pub fn without_colours(text: &str) -> Cow<'_, str> {
    static COLOUR: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\x1b\[[0-9;:]*[mK]").expect("a valid constant"));
    COLOUR.replace_all(text, "")
}
