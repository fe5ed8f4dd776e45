//! Tests the parsing of CNI configurations and results, and the calls to plugins. The plugins are
//! shell scripts. [`Attachments`] runs the plugins and records each pod's attachment on disk, so
//! opening it again simulates a restart of the daemon.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};

use super::*;
use crate::attachments::MAX_RETRIES;
use crate::record::Record;

const DOES_NOTHING: &str = ":";
const SUCCESSFUL_ADD: &str = r#"echo '{"ips": [{"address": "10.42.0.2/24"}]}'"#;

/// The directories of a node. Each plugin logs its call, and saves its input and its environment.
struct Node(tempfile::TempDir);

impl Node {
    /// Returns `None` without root, which is needed to mount a network namespace.
    fn new() -> Option<Self> {
        let node = Self(tempfile::tempdir().unwrap());
        fs::create_dir(node.path("netns")).unwrap();
        (!caravel_support::skip::without_root()).then_some(node)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn open(&self) -> Attachments {
        let settings = Settings {
            conf_dir: self.path(""),
            bin_dirs: vec![self.path("absent"), self.path("")],
            netns_dir: self.path("netns"),
            timeout: Duration::from_secs(3600),
        };
        Attachments::open(settings, self.path("records"))
    }

    /// Installs a plugin that runs the script `on_add` for ADD, and `otherwise` for every other
    /// command. A call such as the ADD of `first` appends `first ADD` to the file `calls`, and
    /// writes `first.ADD.input` and `first.ADD.env`.
    fn plugin(&self, name: &str, on_add: &str, otherwise: &str) {
        let script = format!(
            "#!/bin/sh\ncd \"${{0%/*}}\"\ncat > {name}.$CNI_COMMAND.input\nenv > {name}.$CNI_COMMAND.env\necho {name} $CNI_COMMAND >> calls\n\
             if [ $CNI_COMMAND = ADD ]; then\n{on_add}\nelse\n{otherwise}\nfi\n"
        );
        fs::write(self.path(name), script).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Writes and loads a configuration with these plugins. Each plugin declares one capability,
    /// which has the plugin's name.
    fn network(&self, version: &str, names: &[&str]) -> Network {
        let plugins = names
            .iter()
            .map(|name| json!({"type": name, "capabilities": {*name: true}}));
        let list =
            json!({"cniVersion": version, "name": "net", "plugins": Value::from_iter(plugins)});
        fs::write(self.path("10.conflist"), list.to_string()).unwrap();
        config::first(self.0.path()).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn input(&self, call: &str) -> Value {
        serde_json::from_str(&self.read(&format!("{call}.input"))).unwrap()
    }

    /// Returns the plugin calls since the last call of this method.
    fn calls(&self) -> String {
        let calls = self.read("calls");
        fs::write(self.path("calls"), "").unwrap();
        Vec::from_iter(calls.lines()).join(", ")
    }

    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path(directory)).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn has_leftovers(&self) -> bool {
        !self.files("netns").is_empty() || !self.files("records").is_empty()
    }

    /// Removes the pods' network namespaces, as a reboot does.
    fn unmount(&self) {
        self.files("netns")
            .iter()
            .for_each(|path| netns::remove(path).unwrap());
    }

    /// Waits until a plugin that runs `HANGS` has started, and returns the ID of its sleeping
    /// process.
    async fn hanging(&self) -> String {
        until(|| self.read("pid").ends_with('\n')).await;
        self.read("pid").trim().to_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// The script of a plugin that never finishes.
const HANGS: &str = "sleep 600 & echo $! > pid; wait";

async fn until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll)
        .await
        .unwrap();
}

async fn until_killed(pid: &str) {
    let runs = || fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    until(|| !runs()).await;
}

fn request(uid: &str) -> Request<'_> {
    const NODE: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1))];
    Request {
        namespace: "shop",
        name: "web",
        uid,
        netns: Path::new("/proc/self/ns/net"),
        capabilities: serde_json::from_value(json!({"second": 2, "unused": 3})).unwrap(),
        builtin: None,
        node_addresses: &NODE,
    }
}

#[tokio::test]
async fn plugins_run_in_order_for_add_and_in_reverse_with_the_cached_result_for_del() {
    let Some(node) = Node::new() else { return };
    node.plugin("first", SUCCESSFUL_ADD, DOES_NOTHING);
    node.plugin("second", SUCCESSFUL_ADD, DOES_NOTHING);
    let result =
        |version: &str| json!({"cniVersion": version, "ips": [{"address": "10.42.0.2/24"}]});
    // Version 0.3.1 passes no cached result to DEL.
    for (version, cached) in [("0.3.1", Value::Null), ("1.0.0", result("1.0.0"))] {
        let added = node
            .open()
            .add(node.network(version, &["first", "second"]), request("u1"))
            .await
            .unwrap();
        let input = node.input("second.ADD");
        assert_eq!(
            (&input["name"], &input["prevResult"]),
            (&json!("net"), &result(version))
        );
        // The request offers the capabilities `second` and `unused`. A plugin gets only its own.
        assert_eq!(input["runtimeConfig"], json!({"second": 2}));
        assert_eq!(node.input("first.ADD").get("runtimeConfig"), None);
        let variables = node.read("first.ADD.env");
        assert!(
            variables.contains("CNI_ARGS=IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;")
        );
        assert!(variables.contains(&format!("CNI_NETNS={}\n", node.files("netns")[0].display())));

        // A restarted daemon must keep the attachment, and run its DEL from the record alone.
        fs::remove_file(node.path("10.conflist")).unwrap();
        let restarted = node.open();
        assert_eq!(restarted.existing(&request("u1")), Some(added));
        assert!(restarted.retry_deletions().await.is_empty());
        restarted.delete("u1").await.unwrap();
        assert_eq!(node.calls(), "first ADD, second ADD, second DEL, first DEL");
        assert_eq!(node.input("first.DEL")["prevResult"], cached);
        assert!(!node.has_leftovers());
    }
}

#[tokio::test]
async fn a_failed_cni_add_reports_a_clear_error_and_is_rolled_back() {
    let Some(node) = Node::new() else { return };
    node.plugin("good", SUCCESSFUL_ADD, DOES_NOTHING);
    let attachments = node.open();
    for (script, expected) in [
        (
            r#"echo '{"code": 11, "msg": "busy", "details": "later"}'; exit 1"#,
            r#"plugin type="bad" failed (add): busy; later"#,
        ),
        (
            "echo panic >&2; kill -9 $$",
            r#"signal: 9 (SIGKILL), with the output "panic""#,
        ),
        ("echo nonsense", r#"invalid result "nonsense""#),
        (DOES_NOTHING, r#"invalid result """#),
        ("yes", "more than 1 MiB"),
        ("yes | head -c 1000000 >&2; exit 3", "exit status: 3"),
        ("echo {}", "no usable address"),
        (
            r#"echo '{"ips": [{"address": "192.0.2.1/24"}]}'"#,
            "192.0.2.1, which the node already has",
        ),
    ] {
        node.plugin("bad", script, DOES_NOTHING);
        let error = attachments
            .add(node.network("1.0.0", &["good", "bad"]), request("u1"))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && error.len() < 1000,
            "{script}: {error}"
        );
        assert_eq!(node.calls(), "good ADD, bad ADD, bad DEL, good DEL");
        assert!(!node.has_leftovers(), "{script}");
    }
    // If one plugin is not installed, no plugin runs.
    let missing = attachments
        .add(node.network("1.0.0", &["good", "missing"]), request("u1"))
        .await;
    assert!(
        missing
            .unwrap_err()
            .to_string()
            .contains("failed to find plugin")
    );
    assert_eq!(node.calls(), "");

    // The plugin gives every pod the same address, so the second pod is refused and rolled back.
    let network = node.network("1.0.0", &["good"]);
    attachments
        .add(network.clone(), request("u1"))
        .await
        .unwrap();
    let twice = attachments.add(network, request("u2")).await;
    assert!(
        matches!(twice, Err(CniError::Duplicate { .. })),
        "{twice:?}"
    );
    assert_eq!(
        (attachments.all_addresses().len(), node.files("netns").len()),
        (1, 1)
    );
}

#[tokio::test]
async fn a_hung_cni_plugin_is_killed_and_does_not_delay_other_pods() {
    let Some(node) = Node::new() else { return };
    node.plugin("good", SUCCESSFUL_ADD, DOES_NOTHING);
    node.plugin("bad", HANGS, DOES_NOTHING);
    let attachments = node.open();
    let stuck = attachments.add(node.network("1.1.0", &["bad"]), request("u1"));
    let other = async {
        let pid = node.hanging().await;
        let network = node.network("1.1.0", &["good"]);
        // GC is skipped while an ADD is running.
        assert!(attachments.collect_garbage(&network).await.is_none());
        attachments.add(network, request("u2")).await.unwrap();
        attachments.delete("u2").await.unwrap();
        // Skip ahead to the timeout of the stuck ADD.
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(3600)).await;
        tokio::time::resume();
        pid
    };
    let (stuck, pid) = tokio::join!(stuck, other);
    assert!(
        stuck
            .unwrap_err()
            .to_string()
            .contains("did not finish within")
    );
    until_killed(&pid).await;
    assert_eq!(node.calls(), "bad ADD, good ADD, good DEL, bad DEL");
    assert!(!node.has_leftovers());
}

#[tokio::test]
async fn a_restarted_daemon_runs_del_after_a_crash_or_a_reboot() {
    let Some(node) = Node::new() else { return };
    node.plugin("bad", HANGS, DOES_NOTHING);
    let crashed = node.open();
    // From here on the future is neither polled nor dropped, as if its process had died.
    let mut interrupted = Box::pin(crashed.add(node.network("1.0.0", &["bad"]), request("u1")));
    let pid = tokio::select! {
        pid = node.hanging() => pid,
        _ = &mut interrupted => unreachable!(),
    };
    // The crash also leaves a half-written record.
    fs::write(node.path("records/half.json"), "{").unwrap();
    assert!(node.open().retry_deletions().await.is_empty());
    until_killed(&pid).await;
    assert_eq!(node.calls(), "bad ADD, bad DEL");
    assert!(!node.has_leftovers());

    // After a reboot, a completed attachment gets its DEL too, with an empty `CNI_NETNS`.
    node.plugin("good", SUCCESSFUL_ADD, DOES_NOTHING);
    node.open()
        .add(node.network("1.0.0", &["good"]), request("u2"))
        .await
        .unwrap();
    node.unmount();
    let rebooted = node.open();
    assert_eq!(rebooted.addresses("u2"), None);
    assert!(rebooted.retry_deletions().await.is_empty());
    assert_eq!(node.calls(), "good ADD, good DEL");
    assert!(node.read("good.DEL.env").contains("CNI_NETNS=\n"));
    assert!(!node.has_leftovers());
}

#[tokio::test]
async fn a_restarted_daemon_kills_a_del_that_hangs() {
    let Some(node) = Node::new() else { return };
    node.plugin("bad", SUCCESSFUL_ADD, HANGS);
    let crashed = node.open();
    crashed
        .add(node.network("1.0.0", &["bad"]), request("u1"))
        .await
        .unwrap();
    let mut interrupted = Box::pin(crashed.delete("u1"));
    let pid = tokio::select! {
        pid = node.hanging() => pid,
        _ = &mut interrupted => unreachable!(),
    };
    let restarted = node.open();
    until_killed(&pid).await;
    // Remove the file first, because the killed shell may still have it open.
    fs::remove_file(node.path("bad")).unwrap();
    node.plugin("bad", SUCCESSFUL_ADD, DOES_NOTHING);
    restarted.delete("u1").await.unwrap();
    assert!(!node.has_leftovers());
}

#[tokio::test]
async fn a_del_that_finds_nothing_has_succeeded() {
    let Some(node) = Node::new() else { return };
    // Columns: the plugin's error message, whether the network namespace still exists, and whether
    // the DEL counts as successful.
    for (message, has_namespace, succeeds) in [
        ("Link not found", true, true),
        ("open /run/netns/x: no such file or directory", false, true),
        ("dial agent.sock: no such file or directory", true, false),
    ] {
        node.plugin(
            "old",
            SUCCESSFUL_ADD,
            &format!(r#"echo '{{"msg": "{message}"}}'; exit 1"#),
        );
        let attachments = node.open();
        attachments
            .add(node.network("1.0.0", &["old"]), request("u1"))
            .await
            .unwrap();
        if !has_namespace {
            node.unmount();
        }
        assert_eq!(
            attachments.delete("u1").await.is_ok(),
            succeeds,
            "{message}"
        );
    }
}

#[tokio::test]
async fn a_del_that_fails_after_a_reboot_does_not_block_a_new_add() {
    let Some(node) = Node::new() else { return };
    node.plugin("bad", SUCCESSFUL_ADD, "exit 1");
    let network = node.network("1.0.0", &["bad"]);
    node.open()
        .add(network.clone(), request("u1"))
        .await
        .unwrap();
    node.unmount();
    node.open().add(network, request("u1")).await.unwrap();
    assert_eq!(node.calls(), "bad ADD, bad DEL, bad ADD");
}

#[tokio::test]
async fn a_failed_cni_del_is_retried_up_to_a_limit() {
    let Some(node) = Node::new() else { return };
    node.plugin("good", SUCCESSFUL_ADD, DOES_NOTHING);
    node.plugin("bad", SUCCESSFUL_ADD, "exit 1");
    let (attachments, network) = (node.open(), node.network("1.0.0", &["good", "bad"]));
    attachments
        .add(network.clone(), request("u1"))
        .await
        .unwrap();
    // Although one DEL fails, the other plugin gets its DEL, and the namespace is unmounted.
    attachments.delete("u1").await.unwrap_err();
    assert_eq!(node.calls(), "good ADD, bad ADD, bad DEL, good DEL");
    assert!(node.files("netns").is_empty());
    // Each new ADD first retries the failed DEL. The same plugins are then refused, but a
    // configuration without `bad` is accepted.
    let again = attachments.add(network, request("u1")).await;
    assert!(matches!(again, Err(CniError::Previous(_))), "{again:?}");
    attachments
        .add(node.network("1.0.0", &["good"]), request("u1"))
        .await
        .unwrap();
    assert_eq!(node.calls(), "bad DEL, bad DEL, good ADD");

    // With the plugin uninstalled, its DEL is given up after `MAX_RETRIES`. The pod's new
    // attachment is not affected.
    fs::remove_file(node.path("bad")).unwrap();
    let restarted = node.open();
    for _ in 0..MAX_RETRIES {
        assert_eq!(restarted.retry_deletions().await[0].0, "shop/web");
    }
    assert!(restarted.retry_deletions().await.is_empty());
    assert!(restarted.addresses("u1").is_some());
}

#[tokio::test]
async fn status_and_gc_need_version_1_1() {
    let Some(node) = Node::new() else { return };
    node.plugin(
        "new",
        SUCCESSFUL_ADD,
        r#"[ $CNI_COMMAND = GC ] || { echo '{"code": 50, "msg": "no agent"}'; exit 1; }"#,
    );
    let attachments = node.open();
    attachments
        .add(node.network("1.1.0", &["new"]), request("u1"))
        .await
        .unwrap();
    // The plugin fails STATUS, but is only asked for it from version 1.1.0.
    for (version, is_ready) in [("1.0.0", true), ("1.1.0", false)] {
        let network = node.network(version, &["new"]);
        assert_eq!(attachments.status(&network).await.is_ok(), is_ready);
        attachments
            .collect_garbage(&network)
            .await
            .unwrap()
            .unwrap();
    }
    assert_eq!(node.calls(), "new ADD, new STATUS, new GC");
    let id = Record::read(&node.files("records")[0])
        .unwrap()
        .container_id;
    assert_eq!(
        node.input("new.GC")["cni.dev/valid-attachments"],
        json!([{"containerID": id, "ifname": "eth0"}])
    );
}

/// The name, version and plugins of the selected network, or the error.
fn selected(
    select: fn(&Path) -> Result<Network, config::ConfigError>,
    files: &[(&str, &str)],
) -> String {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let describe = |network: Network| {
        let plugins = Vec::from_iter(network.plugins.iter().map(config::type_of)).join(" ");
        format!("{} {}: {plugins}.", network.name, network.cni_version)
    };
    select(directory.path()).map_or_else(|error| error.to_string(), describe)
}

const BUILTIN_CONFIG: (&str, &str) = (
    builtin::FILE,
    r#"{"cniVersion": "0.4.0", "name": "caravel", "plugins": [{"type": "caravel"}]}"#,
);
const FLANNEL: (&str, &str) = (
    "10-flannel.conflist",
    r#"{"cniVersion": "0.3.1", "name": "cbr0", "plugins": [{"type": "flannel"}]}"#,
);

#[test]
#[rustfmt::skip] // a table
fn the_first_configuration_is_selected_even_if_it_is_broken() {
    let large = " ".repeat(3 << 20);
    // Columns: the files in the configuration directory, and a part of the expected description or
    // error.
    let cases: &[(&[(&str, &str)], &str)] = &[
        (&[], "cni plugin not initialized"),
        (&[("0.kubeconfig", "x"), ("0.conf/x", ""), BUILTIN_CONFIG, FLANNEL], "cbr0 0.3.1: flannel."),
        (&[("0.conf", r#"{"name": "a", "type": "ptp"}"#), FLANNEL], "a 0.1.0: ptp."),
        (&[("0.json", r#"{"name": "a", "type": "ptp", "cniVersion": "0.4.0", "cniVersions": ["1.1.0", "9.0.0"]}"#)], "a 1.1.0: ptp."),
        (&[FLANNEL, ("cbr0/1.conf", r#"{"type": "tuning"}"#)], "cbr0 0.3.1: flannel tuning."),
        (&[("0.conflist", "{"), FLANNEL], "0.conflist: EOF"),
        (&[("0.conflist", &large)], "larger than 2 MiB"),
        (&[("0.conflist", r#"{"name": "a", "plugins": []}"#)], "1 to 32 plugins"),
        (&[("0.conf", FLANNEL.1)], "needs a \"type\""),
        (&[("0.conf", r#"{"name": "a", "type": "../sh"}"#)], "needs a \"type\""),
        (&[("0.conf", r#"{"name": "..", "type": "ptp"}"#)], "\"name\" may have only"),
        (&[("0.conf", r#"{"type": "ptp"}"#)], "missing field `name`"),
        (&[("0.conf", r#"{"name": "a", "type": "ptp", "cniVersion": "9.0.0"}"#)], "\"cniVersion\" must be one of"),
    ];
    for (files, expected) in cases {
        let found = selected(config::first, files);
        assert!(found.contains(expected), "{expected}: {found}");
    }
}

#[test]
#[rustfmt::skip] // a table
fn chaining_ignores_the_files_of_other_networks() {
    let multus = |rest: &str| format!(r#"{{"cniVersion": "0.3.1", "name": "m", "type": "multus", {rest}}}"#);
    for (text, expected) in [
        (multus(&format!(r#""delegates": [{}]"#, BUILTIN_CONFIG.1)), "m 0.3.1: multus."),
        (multus(r#""clusterNetwork": "/host/etc/cni/net.d/00-caravel.conflist""#), "m 0.3.1: multus."),
        (multus(&format!(r#""delegates": [{}]"#, FLANNEL.1)), "caravel 0.4.0: caravel."),
        ("{".to_owned(), "caravel 0.4.0: caravel."),
        (r#"{"clusterNetwork": "caravel""#.to_owned(), "00-multus.conf: EOF"),
    ] {
        let found = selected(config::chained, &[BUILTIN_CONFIG, FLANNEL, ("00-multus.conf", &text)]);
        assert!(found.contains(expected), "{text}: {found}");
    }
    assert!(selected(config::chained, &[(BUILTIN_CONFIG.0, FLANNEL.1)]).contains("lacks the plugin"));
}

#[test]
#[rustfmt::skip] // a table
fn a_result_gives_one_address_of_each_family_on_eth0() {
    for (output, expected) in [
        (r#"{"ip4": {"ip": "10.0.0.2/24"}, "ip6": {"ip": "fd00::2/64"}}"#, Some("[10.0.0.2, fd00::2]")),
        (r#"{"ips": [{"address": "10.0.0.2/24"}, {"address": "10.0.0.2/24"}, {"address": "10.0.0.3/24"}]}"#, Some("[10.0.0.2]")),
        (r#"{"interfaces": [{"name": "net1"}, {"name": "eth0"}],
             "ips": [{"address": "10.1.0.2/24", "interface": 0}, {"address": "10.0.0.2/24", "interface": 1}]}"#, Some("[10.0.0.2]")),
        (r#"{"ips": [{"address": "127.0.0.1/8"}, {"address": "::/0"}], "interfaces": null}"#, Some("[]")),
        (r#"{"ips": [{"address": "10.0.0.2/24", "interface": 7}]}"#, None),
        (r#"{"ips": [{"address": "10.0.0.256/24"}]}"#, None),
        ("[]", None),
    ] {
        let found = result::parse(output.as_bytes(), "1.0.0").ok().map(|result| format!("{:?}", result.addresses));
        assert_eq!(found.as_deref(), expected, "{output}");
    }
}

#[test]
fn the_builtin_plugin_reads_a_record_of_an_earlier_release() {
    let records = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/cni");
    let respond = |command: &str, id: &str, interface: &str, version: &str| {
        let variable = |name: &str| match name {
            "CNI_COMMAND" => command.to_owned(),
            "CNI_CONTAINERID" => id.to_owned(),
            _ => interface.to_owned(),
        };
        let input = json!({"cniVersion": version}).to_string();
        builtin::respond(&records, variable, input.as_bytes())
            .map_err(|error| error["code"].clone())
    };
    let id = "0123456789abcdef".repeat(4);
    let result = respond("ADD", &id, "eth0", "0.3.1").unwrap().unwrap();
    let expected = json!([{"version": "4", "address": "10.42.0.2/32", "gateway": "10.42.0.1", "interface": 1}]);
    assert_eq!(result["ips"], expected);
    assert_eq!(respond("DEL", "ff", "eth0", "1.0.0"), Ok(None));
    // The CNI error codes are 3 for an unknown container, 4 for an invalid variable, and 1 for an
    // incompatible version.
    assert_eq!(
        respond("ADD", &format!("../cni/{id}"), "eth0", "1.0.0"),
        Err(json!(3))
    );
    assert_eq!(respond("ADD", &id, "net1", "1.0.0"), Err(json!(4)));
    assert_eq!(respond("ADD", &id, "eth0", "0.2.0"), Err(json!(1)));
}
