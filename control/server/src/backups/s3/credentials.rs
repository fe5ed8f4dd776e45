//! S3 credentials, from a file in AWS's format or from AWS's environment variables. A cloud's
//! instance metadata service is never queried.
//!
//! Error messages never quote the file's content.

use anyhow::{Context as _, Result};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

const MAX_FILE: u64 = 1 << 20;

/// This type does not implement `Debug`, so that the secrets cannot reach a log.
pub(super) struct Credentials {
    pub id: String,
    pub secret: String,
    pub token: Option<String>,
}

impl Credentials {
    pub(super) fn load(file: Option<&Path>) -> Result<Self> {
        let Some(file) = file else {
            return Self::from_variables(|name| std::env::var(name).ok()).context(
                "no S3 credentials: set --s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            );
        };
        let mut bytes = Vec::new();
        let read = std::fs::File::open(file)
            .and_then(|opened| opened.take(MAX_FILE).read_to_end(&mut bytes));
        let file = file.display();
        read.with_context(|| format!("read the S3 credentials in {file}"))?;
        let text = caravel_yaml::decode(&bytes).with_context(|| format!("read {file}"))?;
        let profile = std::env::var("AWS_PROFILE").unwrap_or_else(|_| "default".into());
        Self::parse(&text, &profile).with_context(|| {
            format!("{file} needs the lines `aws_access_key_id = ...` and `aws_secret_access_key = ...` under [{profile}]")
        })
    }

    /// Reads the keys of the section `[profile]`. Lines before the first section count too, so that
    /// a file of environment variables works.
    fn parse(text: &str, profile: &str) -> Option<Self> {
        let (mut values, mut is_in_profile) = (BTreeMap::new(), true);
        for line in text.lines().map(str::trim) {
            if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']'))
            {
                is_in_profile = section.trim() == profile;
            } else if let Some((key, value)) = line.split_once('=').filter(|_| is_in_profile) {
                let key = key.trim_start_matches("export ").trim();
                // As in AWS's own reader, `#` or `;` starts a comment only after white space.
                let comment = [" #", " ;", "\t#", "\t;"]
                    .iter()
                    .filter_map(|mark| value.find(mark))
                    .min();
                let value = &value[..comment.unwrap_or(value.len())];
                values.insert(key.to_ascii_uppercase(), value);
            }
        }
        Self::from_variables(|name| values.get(name).map(|value| (*value).to_owned()))
    }

    fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let get = |name: &str| {
            let value = lookup(name)?.trim().trim_matches(['"', '\'']).to_owned();
            (!value.is_empty()).then_some(value)
        };
        Some(Self {
            id: get("AWS_ACCESS_KEY_ID")?,
            secret: get("AWS_SECRET_ACCESS_KEY")?,
            token: get("AWS_SESSION_TOKEN"),
        })
    }

    /// Removes the credentials from a response's text, which may echo the request.
    pub(super) fn redact(&self, text: &str) -> String {
        let secrets = [&self.secret, &self.id].into_iter().chain(&self.token);
        secrets.fold(text.to_owned(), |text, secret| {
            let encoded: String = url::form_urlencoded::byte_serialize(secret.as_bytes()).collect();
            text.replace(secret, "<redacted>")
                .replace(&encoded, "<redacted>")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_variants_of_a_credentials_file_are_parsed() {
        let keys = "aws_access_key_id = ID\r\naws_secret_access_key=a/b=\r\n";
        for (text, found) in [
            (keys.to_owned(), true),
            (
                format!("[default]\n{keys}# aws_access_key_id = x\n[other]\naws_access_key_id = x"),
                true,
            ),
            (
                "export AWS_ACCESS_KEY_ID=\"ID\"\nAWS_SECRET_ACCESS_KEY='a/b='".to_owned(),
                true,
            ),
            (keys.replace("\r", " # mine"), true),
            (format!("[other]\n{keys}"), false),
            ("ID:a/b=".to_owned(), false),
        ] {
            let redacted = Credentials::parse(&text, "default")
                .map(|credentials| credentials.redact("ID a/b= a%2Fb%3D"));
            let expected = found.then_some("<redacted> <redacted> <redacted>");
            assert_eq!(redacted.as_deref(), expected, "{text}");
        }
    }
}
