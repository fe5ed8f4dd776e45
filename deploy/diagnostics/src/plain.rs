//! Escapes line breaks and control characters in untrusted text (request paths, names, descriptions), for logs and terminals.

use std::borrow::Cow;
use std::io::{self, Write};

/// Escapes the control characters in `text`: a line break becomes `\n`, and ESC becomes `\u{1b}`.
pub fn plain(text: &str) -> Cow<'_, str> {
    if !text.chars().any(char::is_control) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        match character.is_control() {
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    Cow::Owned(shown)
}

/// A writer that escapes each log record into one line. A record must arrive in a single `write`,
/// as it does from the `tracing` subscriber.
pub struct Records<W>(pub W);

impl<W: Write> Write for Records<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        match text.strip_suffix('\n') {
            Some(line) => self.0.write_all(format!("{}\n", plain(line)).as_bytes())?,
            None => self.0.write_all(plain(&text).as_bytes())?,
        }
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_one_line_whatever_is_in_it() {
        let mut log = Vec::new();
        let mut records = Records(&mut log);
        for record in [
            "a GET /\n",
            "b\nWARN forged\r\n",
            "c \u{1b}[2Jd \u{9b}1m é\n",
        ] {
            records.write_all(record.as_bytes()).unwrap();
        }
        assert_eq!(
            String::from_utf8(log).unwrap(),
            "a GET /\nb\\nWARN forged\\r\nc \\u{1b}[2Jd \\u{9b}1m é\n"
        );
    }
}
