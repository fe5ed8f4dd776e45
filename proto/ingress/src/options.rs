//! The annotations of an Ingress. A value that cannot be parsed is reported, and the default applies.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::field::abbreviated;
use caravel_api::{Quantity, names};

pub(crate) const PREFIX: &str = "ingress.caravel.io/";
const MAX_TIMEOUT_SECONDS: u64 = 86_400;
const MAX_SHARED_WITH: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Redirects HTTP to HTTPS where the host has a certificate.
    pub ssl_redirect: bool,
    /// Of a request, in bytes.
    pub max_body: u64,
    /// The longest silence of a backend, or of a client in the middle of a body.
    pub timeout: Duration,
    pub access_log: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ssl_redirect: true,
            max_body: u64::MAX,
            timeout: Duration::from_secs(60),
            access_log: false,
        }
    }
}

/// The namespaces that may use an Ingress's hosts and what it reserves, or `*`. Separated by commas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedWith(String);

impl SharedWith {
    fn parse(value: &str) -> Result<Self, &'static str> {
        let listed = Vec::from_iter(value.split(',').map(str::trim).take(MAX_SHARED_WITH + 1));
        let are_names = listed.iter().all(|name| names::dns_label(name).is_empty());
        if listed == ["*"] || are_names && listed.len() <= MAX_SHARED_WITH {
            Ok(Self(listed.join(",")))
        } else {
            Err("must be * or up to 64 namespaces, separated by commas")
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, namespace: &str) -> bool {
        self.0 == "*" || self.0.split(',').any(|name| name == namespace)
    }
}

impl Options {
    /// The options, and a message for each annotation that was ignored.
    pub(crate) fn parse(
        annotations: Option<&BTreeMap<String, String>>,
    ) -> (Self, SharedWith, Vec<String>) {
        let (mut options, mut shared_with, mut ignored) =
            (Self::default(), SharedWith::default(), Vec::new());
        for (key, value) in annotations.into_iter().flatten() {
            let result = match key.strip_prefix(PREFIX) {
                Some("shared-with") => SharedWith::parse(value).map(|parsed| shared_with = parsed),
                Some(name) => options.set(name, value),
                None => Ok(()),
            };
            if let Err(why) = result {
                ignored.push(format!("{key}: {:?}: {why}", abbreviated(value)));
            }
        }
        (options, shared_with, ignored)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let flag = || value.parse().map_err(|_| "must be true or false");
        match name {
            "ssl-redirect" => self.ssl_redirect = flag()?,
            "access-log" => self.access_log = flag()?,
            "max-body-size" => {
                let size = Quantity::parse(value).ok();
                // nginx's `10m` would be a hundredth of a byte.
                let size = size.filter(|size| size.milli() >= 1000 && !value.ends_with('m'));
                self.max_body = size
                    .ok_or("must be a size such as 10Mi")?
                    .value()
                    .unsigned_abs();
            }
            "timeout-seconds" => {
                let seconds = value
                    .parse()
                    .ok()
                    .filter(|it| (1..=MAX_TIMEOUT_SECONDS).contains(it));
                self.timeout = Duration::from_secs(seconds.ok_or("must be from 1 to 86400")?);
            }
            _ => return Err("unknown annotation"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations() {
        let default = Options::default();
        #[rustfmt::skip] // a table
        let cases = [
            ("ssl-redirect", "false", Ok(Options { ssl_redirect: false, ..default })),
            ("ssl-redirect", "no", Err("true or false")),
            ("max-body-size", "1Ki", Ok(Options { max_body: 1024, ..default })),
            ("max-body-size", "2000m", Err("such as 10Mi")),
            ("max-body-size", "-1", Err("such as 10Mi")),
            ("timeout-seconds", "5", Ok(Options { timeout: Duration::from_secs(5), ..default })),
            ("timeout-seconds", "99999999999", Err("1 to 86400")),
            ("shared-with", "a, b", Ok(default)),
            ("shared-with", "a,*", Err("up to 64 namespaces")),
            ("rewrite-target", "/", Err("unknown annotation")),
        ];
        for (name, value, expected) in cases {
            let annotations = [(format!("{PREFIX}{name}"), value.to_owned())].into();
            let (options, _, ignored) = Options::parse(Some(&annotations));
            assert_eq!(options, expected.unwrap_or(default), "{name}={value}");
            assert_eq!(ignored.len(), usize::from(expected.is_err()));
            assert!(
                expected.err().is_none_or(|why| ignored[0].contains(why)),
                "{ignored:?}"
            );
        }
    }
}
