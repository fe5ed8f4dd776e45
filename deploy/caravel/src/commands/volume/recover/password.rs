//! Reads a backup repository's password from a file, an environment variable or the terminal.

use anyhow::{Context as _, Result, ensure};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use std::io::Read as _;
use std::path::Path;

const VARIABLE: &str = "CARAVEL_BACKUP_PASSWORD";
/// The maximum size of a Secret.
const MAX_BYTES: u64 = 1 << 20;

pub(super) struct Password {
    pub text: String,
    /// The file's content with only its trailing newlines removed, if that differs from `text`. A
    /// Secret that was created from the file kept any byte order mark and white space, so the
    /// repository may use this form of the password.
    pub untrimmed: Option<String>,
}

impl Password {
    pub fn read(file: Option<&Path>) -> Result<Self> {
        let password = match file {
            Some(file) => {
                Self::read_file(file).with_context(|| format!("read {}", file.display()))?
            }
            None => Self::read_variable_or_terminal()?,
        };
        ensure!(!password.text.is_empty(), "the password is empty");
        Ok(password)
    }

    fn read_variable_or_terminal() -> Result<Self> {
        let text = match std::env::var(VARIABLE) {
            Ok(text) if !text.is_empty() => text,
            _ => prompt()?,
        };
        Ok(Self {
            text: text.trim_end_matches('\n').to_owned(),
            untrimmed: None,
        })
    }

    fn read_file(file: &Path) -> Result<Self> {
        let mut bytes = Vec::new();
        std::fs::File::open(file)?
            .take(MAX_BYTES)
            .read_to_end(&mut bytes)?;
        Self::of_file(&bytes)
    }

    /// Parses a password file as restic does: accepts UTF-16, and drops a byte order mark and the
    /// white space at both ends.
    fn of_file(bytes: &[u8]) -> Result<Self> {
        // This only decodes the characters, and does not parse YAML.
        let text = caravel_yaml::decode(bytes)?.trim().to_owned();
        let as_utf8 = str::from_utf8(bytes).ok();
        let untrimmed = as_utf8.map(|content| content.trim_end_matches('\n').to_owned());
        Ok(Self {
            untrimmed: untrimmed.filter(|untrimmed| *untrimmed != text),
            text,
        })
    }
}

/// Reads a line from the terminal without showing it.
fn prompt() -> Result<String> {
    let stdin = std::io::stdin();
    let original = tcgetattr(&stdin).ok().with_context(|| {
        format!("cannot ask for the password without a terminal: pass --password-file, or set {VARIABLE}")
    })?;
    let mut hidden = original.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    hidden.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(&stdin, SetArg::TCSANOW, &hidden).context("turn off the terminal's echo")?;
    eprint!("Password of the repository: ");
    let mut line = String::new();
    let result = stdin.read_line(&mut line);
    tcsetattr(&stdin, SetArg::TCSANOW, &original).context("turn on the terminal's echo")?;
    result.context("read the password")?;
    Ok(line)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_yields_a_trimmed_and_an_untrimmed_password() {
        for (bytes, untrimmed) in [
            (&b"a b\n"[..], None),
            (b"a b\r\n", Some("a b\r")),
            // This is UTF-8 with a byte order mark.
            (b"\xef\xbb\xbfa b \n", Some("\u{feff}a b ")),
            // This is UTF-16, which has no untrimmed form because it is not valid UTF-8.
            (b"\xff\xfea\0 \0b\0\r\0\n\0", None),
        ] {
            let password = super::Password::of_file(bytes).unwrap();
            assert_eq!(password.text, "a b");
            assert_eq!(password.untrimmed.as_deref(), untrimmed);
        }
    }
}
