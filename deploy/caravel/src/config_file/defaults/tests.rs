//! Tests which kubeconfig and which default paths `apply` adds to each command line.

use super::*;
use clap::CommandFactory as _;

const SERVER_KUBECONFIG: &str = "/etc/caravel/kubeconfig.yaml";
const HOME: &str = "/home/.kube/config";

/// Makes clap ignore environment variables, so that a KUBECONFIG in the test's own environment has
/// no effect.
fn without_variables(command: Command) -> Command {
    command
        .mut_args(|arg| arg.env(None))
        .mut_subcommands(without_variables)
}

/// Returns the flags that `apply` adds to the command `line`, followed by its warnings. `config` is
/// the text of the configuration file, and `readable` lists the paths that the user can read.
fn added(line: &str, config: &str, readable: &[&str]) -> String {
    let given = Vec::from_iter(format!("caravel {line}").split(' ').map(OsString::from));
    let host = Host {
        variable: &|name| (name == "HOME").then(|| "/home".into()),
        read: &|_| Ok(config.to_owned()),
        is_readable: &|path| readable.iter().any(|name| path == Path::new(name)),
    };
    let cli = without_variables(crate::cli::Cli::command());
    let mut args = given.clone();
    let warnings = apply(&mut args, &cli, &host);
    cli.try_get_matches_from(&args).unwrap();
    args.retain(|arg| !given.contains(arg));
    let flags = args.iter().map(|arg| arg.display().to_string());
    Vec::from_iter(flags.chain(warnings)).join(" ")
}

#[test]
fn the_local_servers_kubeconfig_is_preferred_unless_a_context_is_named() {
    // `/d/db` is a server's datastore. If the user can read it, the machine counts as a server.
    // `write-kubeconfig` changes where the server writes its kubeconfig.
    let custom_path = "write-kubeconfig: /k";
    for (line, config, readable, expected) in [
        (
            "doctor",
            "",
            &[SERVER_KUBECONFIG, HOME][..],
            SERVER_KUBECONFIG,
        ),
        ("doctor", "", &[HOME], HOME),
        ("doctor", "", &[], SERVER_KUBECONFIG),
        (
            "doctor",
            "server-data-dir: /d",
            &["/d/db", HOME],
            SERVER_KUBECONFIG,
        ),
        ("doctor", "[broken", &[SERVER_KUBECONFIG], SERVER_KUBECONFIG),
        // A named context is looked up in the user's own file, if that is readable.
        ("logs --context a", "", &[SERVER_KUBECONFIG, HOME], HOME),
        (
            "logs --context=",
            "",
            &[SERVER_KUBECONFIG, HOME],
            SERVER_KUBECONFIG,
        ),
        (
            "logs --context a",
            "",
            &[SERVER_KUBECONFIG],
            SERVER_KUBECONFIG,
        ),
        ("member list", custom_path, &["/k", HOME], "/k"),
        (
            "member list",
            custom_path,
            &["/k", SERVER_KUBECONFIG],
            SERVER_KUBECONFIG,
        ),
        // `write-kubeconfig` beats a readable default only if `--config` names the file.
        (
            "--config c member list",
            custom_path,
            &["/k", SERVER_KUBECONFIG],
            "/k",
        ),
        ("ui", "etc-dir: /e", &[], "/e/kubeconfig.yaml"),
    ] {
        assert_eq!(
            added(line, config, readable),
            format!("--kubeconfig={expected}"),
            "{line}, {config}, {readable:?}"
        );
    }
}

#[test]
fn commands_use_the_paths_of_the_daemons() {
    let config = "node-data-dir: /n\nregistries: /r\nserver-data-dir: /s\netc-dir: /e\nscheduler-config: /p\noutput: unknown";
    for (line, config, expected) in [
        (
            "image import -- a",
            config,
            "--node-data-dir=/n --registries=/r",
        ),
        ("image list --node-data-dir /x", config, "--registries=/r"),
        ("snapshot list", config, "--dir=/s/snapshots"),
        ("snapshot list", "snapshot-dir: /a=b", "--dir=/a=b"),
        ("snapshot list --dir /x", config, ""),
        ("snapshot verify f", config, "--keys=/e/keys"),
        (
            "explain-pending p",
            config,
            "--kubeconfig=/e/kubeconfig.yaml --scheduler-config=/p",
        ),
        ("explain-pending p --kubeconfig /other", config, ""),
        (
            "image list --config c",
            "node-data-dir: n",
            "--node-data-dir=n c:1: node-data-dir is relative, so the daemon may use another directory; make it absolute",
        ),
        ("version", "[broken", ""),
        (
            "image list --config c",
            "registries: [a]",
            "c:1: registries must be a single value, not a list; using the default settings instead",
        ),
    ] {
        assert_eq!(added(line, config, &[]), expected, "{line}");
    }
}
