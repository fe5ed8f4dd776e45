//! Copies the HTTP proxy variables from the environment of `caravel install` into the environment
//! file of Caravel's systemd units, because a unit does not inherit that environment.

/// The units' `EnvironmentFile`.
pub const FILE: &str = "/etc/default/caravel";

/// Returns the file's text, `before`, with the proxy variables appended that the file does not set
/// yet. `variable` reads an environment variable. SOCKS proxies are skipped. Returns `None` if
/// there is nothing to add.
pub fn added(before: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut lines = String::new();
    for name in caravel_http::PROXY_VARIABLES {
        let is_set = before.lines().any(|line| {
            line.split('=')
                .next()
                .is_some_and(|key| key.trim().eq_ignore_ascii_case(name))
        });
        let values = [variable(name), variable(&name.to_lowercase())];
        let value = values.into_iter().flatten().find(|value| !value.is_empty());
        if let Some(value) = value.filter(|value| {
            !is_set && (name == "NO_PROXY" || caravel_http::is_supported_proxy(value))
        }) {
            let escaped = ['\\', '"', '$', '`'].iter().fold(value, |value, special| {
                value.replace(*special, &format!("\\{special}"))
            });
            lines += &format!("{name}=\"{escaped}\"\n");
        }
    }
    let newline = if before.is_empty() || before.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    (!lines.is_empty()).then(|| format!("{before}{newline}{lines}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_missing_variables_are_added() {
        let variable = |name: &str| match name {
            "https_proxy" => Some("http://ann:a$\"b@proxy".to_owned()),
            "NO_PROXY" => Some(".corp".to_owned()),
            "ALL_PROXY" => Some("socks5://proxy".to_owned()),
            _ => None,
        };
        let after = super::added("no_proxy=mine", variable).unwrap();
        assert_eq!(
            after,
            "no_proxy=mine\nHTTPS_PROXY=\"http://ann:a\\$\\\"b@proxy\"\n"
        );
        assert_eq!(super::added(&after, variable), None);
    }
}
