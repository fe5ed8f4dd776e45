//! Parses the flag `--log`, and adds the default directives if a part of it is not understood.
//!
//! The `tracing` crate takes an unknown word for the name of the only module to log. Without the
//! defaults, a mistyped level would therefore silence a daemon.

use tracing_subscriber::filter::{Directive, LevelFilter};

pub struct Filter {
    pub directives: String,
    /// Whether every part of `--log` was valid. If not, the directives also include the default
    /// ones, and the caller warns the user.
    pub is_understood: bool,
}

pub fn parse(given: &str, default: &str) -> Filter {
    let parts = given
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty());
    let mut directives = Vec::from_iter(parts.map(|part| match part.rsplit_once('=') {
        Some((target, name)) => format!("{target}={}", level(name)),
        None => level(part).to_owned(),
    }));
    let is_understood = directives
        .iter()
        .all(|directive| is_level_or_target(directive));
    directives.retain(|directive| directive.parse::<Directive>().is_ok());
    if directives.is_empty() || !is_understood {
        directives.insert(0, default.to_owned());
    }
    Filter {
        directives: directives.join(","),
        is_understood,
    }
}

/// Translates the level names of syslog, Python and logrus to those of `tracing`.
fn level(name: &str) -> &str {
    match name.to_ascii_lowercase().as_str() {
        "warning" => "warn",
        "notice" => "info",
        "err" | "crit" | "critical" | "alert" | "emerg" | "fatal" | "panic" => "error",
        "none" => "off",
        _ => name,
    }
}

/// Whether the directive is a level, or is clearly meant to name a module or a span.
fn is_level_or_target(directive: &str) -> bool {
    let names_target = directive.contains(['=', '['])
        || directive.contains("::")
        || directive.starts_with("caravel");
    // In k3s, the setting `log` names a file, so a copied configuration may have a path here.
    let is_file = directive.ends_with(".log");
    directive.parse::<LevelFilter>().is_ok()
        || (names_target && !is_file && directive.parse::<Directive>().is_ok())
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_unknown_level_never_silences_the_log() {
        for (given, directives, is_understood) in [
            ("", "default", true),
            ("DEBUG", "DEBUG", true),
            ("warning", "warn", true),
            ("Fatal, hyper=WARNING,", "error,hyper=warn", true),
            ("caravel_agent", "caravel_agent", true),
            // An unknown word is a valid module name, so it stays. An unknown level is dropped.
            ("verbose", "default,verbose", false),
            ("inof,hyper=off", "default,inof,hyper=off", false),
            ("hyper=loud", "default", false),
        ] {
            let filter = super::parse(given, "default");
            assert_eq!(
                (&*filter.directives, filter.is_understood),
                (directives, is_understood),
                "{given}"
            );
        }
        // A file name, a verbosity number above 5 and a boolean are not levels.
        for given in ["/var/log/k3s", "caravel.log", "9", "true"] {
            assert!(!super::parse(given, "info").is_understood, "{given}");
        }
    }
}
