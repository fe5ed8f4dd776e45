//! Parses the users of basic authentication from a Secret. Only the *usable* lines, those with a
//! supported password hash, are sent to nodes.

use caravel_api::ObjectName;
use k8s_openapi::api::core::v1::Secret;

/// The size limit of the usable lines, the same as for a certificate.
const MAX_BYTES: usize = 32 << 10;
/// The highest bcrypt cost, at which one login attempt takes about a quarter of a second.
const MAX_BCRYPT_COST: u32 = 12;
/// The highest and the default number of rounds of SHA-crypt.
const MAX_ROUNDS: u32 = 100_000;
const DEFAULT_ROUNDS: u32 = 5000;
/// The lengths of the parts of a hash, in characters.
const BCRYPT_DIGEST_LENGTH: usize = 53;
const MD5_DIGEST_LENGTH: usize = 22;
const MAX_MD5_SALT_LENGTH: usize = 8;

/// How a Secret holds its users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// An htpasswd file under the key `auth`.
    File,
    /// A key for each user.
    Map,
}

impl Layout {
    pub const ALL: [Self; 2] = [Self::File, Self::Map];

    pub(crate) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|layout| layout.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::File => "auth-file",
            Self::Map => "auth-map",
        }
    }

    /// The name under which a Secret's users are sent to nodes, such as `NAME/auth-file`. TLS keys
    /// are sent in the same stream (the *feed*), under the Secret's plain name. The suffix ensures
    /// that asking for a Secret's users never sends its TLS key, since no Secret's name has a `/`.
    pub fn feed_name(self, secret: &ObjectName) -> ObjectName {
        ObjectName::new(
            &secret.namespace,
            format!("{}/{}", secret.name, self.name()),
        )
    }

    /// The reverse of [`Layout::feed_name`]. `None` for the name of a certificate.
    pub fn of_feed_name(name: &ObjectName) -> Option<(Self, ObjectName)> {
        let (secret, layout) = name.name.split_once('/')?;
        Some((
            Self::parse(layout)?,
            ObjectName::new(&name.namespace, secret),
        ))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash<'a> {
    Plain(&'a str),
    /// The Base64 encoding of the SHA-1 digest, followed by the salt if the hash is salted.
    Sha1(&'a str),
    /// A bcrypt hash. `digest` begins with the salt.
    Bcrypt {
        cost: u32,
        digest: &'a str,
    },
    /// An MD5-crypt hash. `prefix` is `$apr1$` or `$1$`.
    Md5Crypt {
        prefix: &'a str,
        salt: &'a str,
        digest: &'a str,
    },
    ShaCrypt {
        is_512: bool,
        rounds: u32,
        salt: &'a str,
        digest: &'a str,
    },
}

/// A password hash whose format or cost is not supported.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnsupportedHash(&'static str);

impl<'a> Hash<'a> {
    /// # Errors
    /// The hash's format or cost is not supported.
    pub fn parse(text: &'a str) -> Result<Self, UnsupportedHash> {
        const UNKNOWN: &str =
            "its hash is not bcrypt, apr1, MD5-crypt, SHA-crypt, {SHA}, {SSHA} or {PLAIN}";
        // These formats are written `{SCHEME}value`.
        match text.split_once('}') {
            Some(("{PLAIN", password)) => return Ok(Self::Plain(password)),
            Some(("{SHA" | "{SSHA", digest)) => return Ok(Self::Sha1(digest)),
            _ => {}
        }
        // The others are written `$scheme$…$digest`, so their first part is empty. No format has
        // more than five parts, and a sixth makes the text invalid.
        let parts = Vec::from_iter(text.splitn(6, '$'));
        match parts[..] {
            ["", "2a" | "2b" | "2y", cost, digest] if digest.len() == BCRYPT_DIGEST_LENGTH => {
                Self::bcrypt(cost, digest)
            }
            ["", scheme @ ("apr1" | "1"), salt, digest]
                if salt.len() <= MAX_MD5_SALT_LENGTH && digest.len() == MD5_DIGEST_LENGTH =>
            {
                let prefix = if scheme == "apr1" { "$apr1$" } else { "$1$" };
                Ok(Self::Md5Crypt {
                    prefix,
                    salt,
                    digest,
                })
            }
            ["", scheme @ ("5" | "6"), salt, digest] => Ok(Self::ShaCrypt {
                is_512: scheme == "6",
                rounds: DEFAULT_ROUNDS,
                salt,
                digest,
            }),
            ["", scheme @ ("5" | "6"), rounds, salt, digest] => Ok(Self::ShaCrypt {
                is_512: scheme == "6",
                rounds: parse_rounds(rounds)?,
                salt,
                digest,
            }),
            _ => Err(UnsupportedHash(UNKNOWN)),
        }
    }

    fn bcrypt(cost: &str, digest: &'a str) -> Result<Self, UnsupportedHash> {
        match cost.parse::<u32>() {
            Ok(cost @ 4..=MAX_BCRYPT_COST) => Ok(Self::Bcrypt { cost, digest }),
            _ => Err(UnsupportedHash("its bcrypt cost is not from 4 to 12")),
        }
    }
}

/// Parses the part `rounds=N` of a SHA-crypt hash.
fn parse_rounds(part: &str) -> Result<u32, UnsupportedHash> {
    let count = part.strip_prefix("rounds=");
    match count.and_then(|count| count.parse::<u32>().ok()) {
        Some(rounds @ 1000..=MAX_ROUNDS) => Ok(rounds),
        _ => Err(UnsupportedHash("its rounds are not from 1,000 to 100,000")),
    }
}

/// Returns the usable lines of a Secret, as `user:hash`, and a message about the first problem. The
/// message never quotes the Secret.
pub fn read(secret: &Secret, layout: Layout) -> (String, Option<String>) {
    let Some(file) = htpasswd_file(secret, layout) else {
        return (String::new(), Some("it has no key auth".to_owned()));
    };
    let mut usable = String::new();
    let mut first_problem = None;
    let lines = file
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    for (index, line) in lines.enumerate() {
        let appended = append_user(&mut usable, line);
        if let Err(why) = appended
            && first_problem.is_none()
        {
            let number = index + 1;
            first_problem = Some(format!("user number {number} cannot log in: {why}"));
        }
    }
    if usable.is_empty() && first_problem.is_none() {
        first_problem = Some("it has no users".to_owned());
    }
    (usable, first_problem)
}

/// Returns the Secret's users as an htpasswd file, or `None` if the key `auth` is needed and
/// missing.
fn htpasswd_file(secret: &Secret, layout: Layout) -> Option<String> {
    match layout {
        Layout::File => {
            let file = secret.data.as_ref()?.get("auth")?;
            Some(String::from_utf8_lossy(&file.0).into_owned())
        }
        Layout::Map => {
            let lines = secret.data.iter().flatten().map(|(user, value)| {
                let text = String::from_utf8_lossy(&value.0);
                let hash = text.lines().next().unwrap_or_default();
                format!("{user}:{hash}\n")
            });
            Some(lines.collect())
        }
    }
}

/// Appends the user and the hash of a line `user:hash:comment` to `usable`, or returns the reason
/// why the user cannot log in.
fn append_user(usable: &mut String, line: &str) -> Result<(), &'static str> {
    let mut fields = line.split(':');
    let user = fields.next().unwrap_or_default();
    let hash = fields.next().unwrap_or_default();
    if let Err(UnsupportedHash(why)) = Hash::parse(hash) {
        return Err(why);
    }
    let pieces = [user, ":", hash, "\n"];
    let length: usize = pieces.iter().map(|piece| piece.len()).sum();
    if usable.len() + length > MAX_BYTES {
        return Err("the users exceed 32 KiB");
    }
    usable.extend(pieces);
    Ok(())
}

/// The hash of a user, in lines that [`read`] returned.
pub fn find<'a>(lines: &'a str, user: &[u8]) -> Option<&'a str> {
    let mut all = lines.lines().filter_map(|line| line.split_once(':'));
    all.find_map(|(name, hash)| (name.as_bytes() == user).then_some(hash))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn nodes_get_only_usable_hashes() {
        let costly = format!("a:$2y$13${}", "x".repeat(BCRYPT_DIGEST_LENGTH));
        let long = format!("a:{{PLAIN}}{}\nb:{{PLAIN}}p", "x".repeat(MAX_BYTES));
        // Columns: the layout, the Secret's key and value, the usable lines, and a part of the
        // problem's message.
        #[rustfmt::skip] // a table
        let cases = [
            (Layout::File, "auth", "# note\r\na:{SHA}x:comment\r\n\n", "a:{SHA}x\n", ""),
            // The second user has a DES-crypt hash, which is not supported.
            (Layout::File, "auth", "a:{SHA}x\nb:rl.3StKT.4T8M", "a:{SHA}x\n", "user number 2 cannot log in: its hash is not"),
            (Layout::File, "auth", &costly, "", "bcrypt cost"),
            (Layout::File, "auth", "a:$6$rounds=999999999$s$d", "", "rounds"),
            (Layout::File, "auth", &long, "b:{PLAIN}p\n", "32 KiB"),
            (Layout::File, "auth", "", "", "no users"),
            (Layout::File, "users", "a:{SHA}x", "", "no key auth"),
            (Layout::Map, "a", "$5$s$d\n", "a:$5$s$d\n", ""),
            (Layout::Map, "token", "a password for something else", "", "its hash is not"),
        ];
        for (layout, key, value, lines, why) in cases {
            let data = Some([(key.to_owned(), ByteString(value.into()))].into());
            let (usable, problem) = read(
                &Secret {
                    data,
                    ..Secret::default()
                },
                layout,
            );
            assert_eq!(
                (&*usable, problem.is_none()),
                (lines, why.is_empty()),
                "{why}"
            );
            assert!(problem.unwrap_or_default().contains(why), "{why}");
        }
    }
}
