//! Checks whether a daemon would start, by running those start-up steps that change nothing.
//! `install`, `doctor` and `upgrade apply` use this (ADR 71).

use crate::cli::Command;
use crate::daemons::node::{self, inputs};
use crate::daemons::{server, up};
use caravel_server::ServerConfig;

/// Returns the error that the start would fail with. Otherwise returns the server's configuration,
/// if the daemon has a server.
pub async fn check(daemon: &Command) -> anyhow::Result<Option<ServerConfig>> {
    let config = match daemon {
        Command::Server(args) => server::start_config(args.as_ref().clone())?,
        Command::Up(args) => {
            let config = up::server_config(args).await?;
            node::check(&args.node, &[config.node_url()]).await?;
            config
        }
        Command::Node(args) => {
            // The token is read only to see whether that fails.
            inputs::token(args)?;
            node::check(&args.settings, &args.server).await?;
            return Ok(None);
        }
        _ => return Ok(None),
    };
    caravel_server::preflight::check(&config)?;
    Ok(Some(config))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::Parser as _;
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    /// A file's relative path and its content.
    type File<'a> = (&'a str, &'a str);

    /// A file whose presence means that the server already has a datastore.
    const STORE: File = ("server/db/guard", "");
    const KEY: File = ("etc/keys/store-1.key", "0123456789abcdef0123456789abcdef");
    const IDENTITY: File = (
        "node/tls/identity.json",
        include_str!("../../../../tests/upgrade/node-identity/identity.json"),
    );

    fn token() -> String {
        format!("K10{}::id:secret", "a".repeat(64))
    }

    /// Creates `files` below `root`, and parses the command `line`. In the line, `@` stands for
    /// `root`, `JOIN` for a node's name and server, and `TOKEN` for a valid token.
    fn daemon(root: &Path, line: &str, files: &[File]) -> Command {
        for (name, text) in files {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        }
        let paths = if line.starts_with("node") {
            "--node-ip=192.0.2.1 --node-data-dir=@/node --registries=@/registries.yaml"
        } else {
            "--advertise-address=192.0.2.1 --server-data-dir=@/server --etc-dir=@/etc"
        };
        let line =
            format!("caravel {line} {paths}").replace("JOIN", "--node-name=a --server=https://a");
        let words = line.split(' ').map(|word| {
            word.replace('@', root.to_str().unwrap())
                .replace("TOKEN", &token())
        });
        Cli::try_parse_from(words).unwrap().command
    }

    #[tokio::test]
    async fn the_check_reports_why_a_daemon_would_not_start() {
        // A token file as a Windows editor saves it.
        let saved = format!("\u{feff}{}\r\n", token());
        // The columns are the command line, the existing files, and a part of the error, if any.
        #[rustfmt::skip] // a table
        let cases: &[(&str, &[File], &str)] = &[
            ("server", &[], ""),
            ("server --cluster-cidr=10.43.0.0/16", &[], "overlap"),
            ("server --server-token=x", &[], ""),
            ("server --server-token=x:", &[], "ID:SECRET"),
            ("server --agent-token-file=@/absent", &[], "read the join token"),
            ("server --audit-log-path=@/absent/log", &[], "audit-log-path"),
            ("server --scheduler-config=@/absent", &[], "absent"),
            ("server --join=https://a", &[], "--join needs --token"),
            ("server --join=https://a --token=x", &[], ""),
            ("server --join=https://a --token=K10x", &[], "not a join token"),
            ("server --join=https://a --token-file=@/token", &[], "read the join token"),
            ("server --join=https://a --token-file=@/token", &[("token", &saved)], ""),
            ("server --join=https://a --token-file=@/token", &[STORE, KEY], ""),
            ("server", &[STORE], "no encryption keys"),
            ("server", &[STORE, KEY, ("etc/peer/server.json", "{")], "server.json"),
            ("node JOIN", &[], "has not joined"),
            ("node JOIN --token-file=@/token", &[], "read the join token"),
            ("node JOIN --token-file=@/token", &[("token", &saved)], ""),
            ("node --token=TOKEN --server=a:6443,https://b --node-name=Rack1-Box", &[], ""),
            ("node --token=TOKEN --server=https://a --node-name=my_box", &[], "--node-name"),
            ("node --token=TOKEN --server=10.0.0.1:6443", &[], "https://"),
            ("node --token=TOKEN --server=http://a", &[], "https://"),
            ("node JOIN --token=TOKEN --system-reserved=memory=1Ei", &[], "leaves no memory"),
            ("node JOIN --token=TOKEN", &[("node/csi.json", "{")], "csi.json"),
            ("node JOIN --token=TOKEN", &[("registries.yaml", "[")], "registries.yaml"),
            ("node JOIN --token=TOKEN", &[("registries.yaml", "configs:\n  a:\n    auth:\n      password: !b")], "quote this value"),
            ("node --node-name=other", &[IDENTITY], "remove node-name"),
            ("node", &[(IDENTITY.0, "{")], "damaged"),
        ];
        for (line, files, expected) in cases {
            let root = tempfile::tempdir().unwrap();
            let error = check(&daemon(root.path(), line, files)).await.err();
            let error = error.map(|error| format!("{error:#}")).unwrap_or_default();
            assert!(error.contains(expected), "{line}: {error}");
            assert_eq!(error.is_empty(), expected.is_empty(), "{line}: {error}");
        }
    }

    #[test]
    fn a_node_that_has_joined_needs_no_token_server_or_hostname() {
        let stored: serde_json::Value = serde_json::from_str(IDENTITY.1).unwrap();
        for line in [
            "node",
            "node --token-file=@/absent",
            "node --token=K10redacted",
        ] {
            let root = tempfile::tempdir().unwrap();
            let Command::Node(args) = daemon(root.path(), line, &[IDENTITY]) else {
                panic!("{line} is not a node");
            };
            assert_eq!(inputs::token(&args).unwrap(), None);
            assert_eq!(stored["node"], inputs::name(&args.settings).unwrap());
        }
    }
}
