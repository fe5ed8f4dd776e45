//! Selects the proxy for a URL from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, as golang.org/x/net/http/httpproxy does.

use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;
use url::{Host, Url};

/// The proxy variables. Each may also be set in lower case, but upper case takes precedence.
pub const VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

#[derive(Debug)]
pub struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    exemptions: Vec<Exemption>,
    unusable: Vec<&'static str>,
}

/// One entry of `NO_PROXY`.
#[derive(Debug)]
struct Exemption {
    hosts: Hosts,
    port: Option<u16>,
}

#[derive(Debug)]
enum Hosts {
    All,
    Network(IpNet),
    /// An entry such as `*.corp`, which matches only subdomains.
    Subdomains(String),
    /// An entry such as `corp` or `.corp`, which matches the name and its subdomains. In Go,
    /// `.corp` matches only subdomains. Caravel deviates from Go here, and follows curl and its own
    /// earlier releases.
    Domain(String),
}

impl Proxies {
    pub fn of_process() -> &'static Self {
        static PROXIES: LazyLock<Proxies> =
            LazyLock::new(|| Proxies::from_variables(|name| std::env::var(name).ok()));
        &PROXIES
    }

    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let [http, https, all, exemptions] = VARIABLES.map(|name| {
            let spellings = [variable(name), variable(&name.to_lowercase())];
            spellings
                .into_iter()
                .flatten()
                .find(|value| !value.trim().is_empty())
        });
        // ALL_PROXY is only used, and so only checked, if HTTP_PROXY or HTTPS_PROXY is unset.
        let fallback = all.as_ref().filter(|_| http.is_none() || https.is_none());
        let [http_name, https_name, all_name, _] = VARIABLES;
        let given = [
            (http_name, http.as_ref()),
            (https_name, https.as_ref()),
            (all_name, fallback),
        ];
        let unusable = given
            .into_iter()
            .filter(|(_, text)| text.is_some_and(|text| !is_supported(text)));
        Self {
            unusable: unusable.map(|(name, _)| name).collect(),
            http: http
                .as_ref()
                .or(all.as_ref())
                .and_then(|text| proxy_url(text)),
            https: https
                .as_ref()
                .or(all.as_ref())
                .and_then(|text| proxy_url(text)),
            exemptions: exemptions
                .unwrap_or_default()
                .split(',')
                .filter_map(Exemption::parse)
                .collect(),
        }
    }

    /// The variables whose value is not a URL, or has an unsupported scheme.
    pub fn unusable(&self) -> &[&'static str] {
        &self.unusable
    }

    /// Returns the proxy for `url`, or `None` for a direct connection.
    pub fn select(&self, url: &Url) -> Option<&Url> {
        let proxy = match url.scheme() {
            "https" => self.https.as_ref()?,
            "http" => self.http.as_ref()?,
            _ => return None,
        };
        let host = url.host()?;
        let port = url.port_or_known_default()?;
        let is_local =
            host == Host::Domain("localhost") || address(&host).is_some_and(|ip| ip.is_loopback());
        let is_exempt = self
            .exemptions
            .iter()
            .any(|entry| entry.matches(&host, port));
        (!is_local && !is_exempt).then_some(proxy)
    }
}

/// Parses a proxy's URL. The scheme is optional: `proxy.corp:3128` means `http://proxy.corp:3128`.
fn proxy_url(text: &str) -> Option<Url> {
    let text = text.trim();
    let scheme = if text.contains("://") { "" } else { "http://" };
    Url::parse(&format!("{scheme}{text}")).ok()
}

/// Whether a proxy variable may have this value.
pub fn is_supported(text: &str) -> bool {
    proxy_url(text).is_some_and(|url| matches!(url.scheme(), "http" | "https"))
}

fn address(host: &Host<&str>) -> Option<IpAddr> {
    match host {
        Host::Domain(_) => None,
        Host::Ipv4(ip) => Some(IpAddr::V4(*ip)),
        Host::Ipv6(ip) => Some(ip.to_canonical()),
    }
}

impl Exemption {
    fn parse(entry: &str) -> Option<Self> {
        let entry = entry.trim();
        if let Some(hosts) = Hosts::parse(entry) {
            return Some(Self { hosts, port: None });
        }
        let (host, port) = entry.rsplit_once(':')?;
        Some(Self {
            hosts: Hosts::parse(host)?,
            port: Some(port.parse().ok()?),
        })
    }

    fn matches(&self, host: &Host<&str>, port: u16) -> bool {
        let is_below = |name: &str, domain: &str| {
            name.strip_suffix(domain)
                .is_some_and(|rest| rest.ends_with('.'))
        };
        let host_matches = match (&self.hosts, host) {
            (Hosts::All, _) => true,
            (Hosts::Network(network), _) => address(host).is_some_and(|ip| network.contains(&ip)),
            (Hosts::Subdomains(domain), Host::Domain(name)) => is_below(name, domain),
            (Hosts::Domain(domain), Host::Domain(name)) => name == domain || is_below(name, domain),
            _ => false,
        };
        host_matches && self.port.is_none_or(|own| own == port)
    }
}

impl Hosts {
    fn parse(text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::All);
        }
        if let Ok(network) = text.parse() {
            return Some(Self::Network(network));
        }
        let bare = text
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
            return Some(Self::Network(ip.to_canonical().into()));
        }
        let parent = text.strip_prefix("*.").or(text.strip_prefix('.'));
        // Convert the name to lower case and Punycode, so that it compares equal to the host of a
        // parsed URL.
        let domain = Host::parse(parent.unwrap_or(text)).ok()?.to_string();
        Some(if text.starts_with("*.") {
            Self::Subdomains(domain)
        } else {
            Self::Domain(domain)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        };
        Proxies::from_variables(variable)
            .select(&url.parse().unwrap())
            .map(Url::to_string)
    }

    #[test]
    fn no_proxy_is_read_as_go_reads_it() {
        for (list, url, is_direct) in [
            ("", "https://a.corp", false),
            ("", "https://localhost:5000", true),
            ("", "https://127.0.0.2", true),
            ("", "https://[::1]", true),
            ("*", "https://a.corp", true),
            ("x, * ", "https://192.0.2.1", true),
            ("corp", "https://corp", true),
            ("CORP", "https://a.b.corp", true),
            ("corp", "https://notcorp", false),
            (".corp", "https://corp", true),
            ("*.corp", "https://corp", false),
            (".corp", "https://a.corp", true),
            ("*.corp", "https://a.corp", true),
            ("*.corp:5000", "https://a.corp:5000", true),
            ("a.corp:5000", "https://a.corp", false),
            ("a.corp:443", "https://a.corp", true),
            (",,:80, a.corp", "https://a.corp", true),
            ("192.0.2.1", "https://192.0.2.1:8443", true),
            ("192.0.2.1:80", "https://192.0.2.1", false),
            ("192.0.2.7/24", "https://192.0.2.1", true),
            ("192.0.2.0/24", "https://198.51.100.1", false),
            ("2001:db8::/32", "https://[2001:db8::1]", true),
            ("2001:db8::1", "https://[2001:db8::1]:5000", true),
            ("[2001:db8::1]:443", "https://[2001:db8::1]", true),
            ("bücher.corp", "https://xn--bcher-kva.corp", true),
        ] {
            let proxy = selected(&[("HTTPS_PROXY", "proxy:3128"), ("no_proxy", list)], url);
            assert_eq!(proxy.is_none(), is_direct, "{list} {url}");
        }
    }

    #[test]
    fn each_scheme_has_its_variable() {
        for (variables, url, expected) in [
            (&[("HTTP_PROXY", "p:1")][..], "https://a", None),
            (&[("HTTP_PROXY", "p:1")], "http://a", Some("http://p:1/")),
            (
                &[("HTTPS_PROXY", "https://u:s@p"), ("https_proxy", "q")],
                "https://a",
                Some("https://u:s@p/"),
            ),
            (
                &[("HTTPS_PROXY", ""), ("https_proxy", "q")],
                "https://a",
                Some("http://q/"),
            ),
            (&[("all_proxy", "q")], "https://a", Some("http://q/")),
        ] {
            assert_eq!(
                selected(variables, url).as_deref(),
                expected,
                "{variables:?}"
            );
        }
    }
}
