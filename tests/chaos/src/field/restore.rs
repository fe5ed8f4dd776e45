//! The chaos steps that take a backup under load and restore the cluster from it. The restored
//! objects are compared byte for byte with the originals.
//!
//! The test does not trust Caravel's own reading of the backup. It fetches each object from the API
//! after the backup, and expects the backup to contain those that have not changed since.
//!
//! The `load` is the test's background traffic, and the `lab` is the test cluster. A `role` is an
//! index into `roles`, the names of the servers.

use super::{POLL_INTERVAL, STEP_TIMEOUT, ScenarioRun};
use crate::client::{Client, path, revision};
use crate::history::{Kept, Restored};
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// After a restore, all new revisions are at least this far above the backup's.
const REVISION_GAP: u64 = 1_000_000_000;
/// The number of Secrets that are created before the backup and never changed.
const SECRETS: u8 = 20;
/// How long a server of the old cluster gets to try to join the restored one, which must fail.
const OLD_SERVER_WAIT: Duration = Duration::from_secs(8);
/// The resources in the test's namespace. Only the load changes them, so they must be restored
/// exactly.
const TEST_RESOURCES: [&str; 2] = ["configmaps", "secrets"];
/// The API paths of further objects to compare. Controllers may change these objects right after
/// the restore.
const CLUSTER_LISTS: [&str; 7] = [
    "/api/v1/namespaces",
    "/api/v1/serviceaccounts",
    "/api/v1/services",
    "/api/v1/nodes",
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
    "/apis/apps/v1/deployments",
];

pub(super) struct Backup {
    file: PathBuf,
    revision: u64,
    /// The API path and the bytes of each object that the backup must contain.
    objects: BTreeMap<String, Vec<u8>>,
    /// The continue token in this URL must expire at the restore.
    second_page_url: String,
    container: Container,
}

impl Backup {
    /// The lowest revision that a cluster can assign once it is restored from this backup.
    fn lowest_new_revision(&self) -> u64 {
        self.revision + REVISION_GAP
    }
}

/// A container that must keep running through the restore.
#[derive(Debug, PartialEq, Eq)]
struct Container {
    id: String,
    restarts: u64,
    /// Its process ID, and that process's start time from `/proc`.
    process: (u32, String),
}

impl ScenarioRun<'_> {
    fn any_client(&self) -> anyhow::Result<&Client> {
        self.clients
            .values()
            .next()
            .context("the lab has no servers")
    }

    /// Saves a backup while the load runs, and stores in `self.backup` all that `restore` checks.
    pub(super) async fn save_backup(&mut self) -> anyhow::Result<()> {
        let namespace = self.load.namespace().to_owned();
        self.create_secrets(&namespace).await?;
        let container = self.run_container(&namespace).await?;
        self.wait_for_deletions().await?;
        let file = self.lab.dir.join("chaos.snapshot");
        let writes_before = self.load.written_since(0);
        self.lab
            .admin(&["snapshot", "save", &file.to_string_lossy()])
            .await?;
        let meanwhile = self.load.written_since(0) - writes_before;
        // Read the backup's revision from the listing of the saved file.
        let dir = self.lab.dir.to_string_lossy();
        let list = ["snapshot", "list", "--dir", &dir, "--output", "json"];
        let listed: Value = serde_json::from_str(&self.lab.run_local(&list).await?)?;
        let head = &listed["snapshots"][0]["snapshot"];
        let revision = head["revision"]
            .as_u64()
            .context("a backup without a revision")?;
        let client = self.any_client()?.clone();
        // Begin a paginated list, to get a continue token from before the restore.
        let first = format!("{}?limit=3", path(&namespace, ""));
        let page = client.request_ok("GET", &first, None).await?;
        let token = page["metadata"]["continue"]
            .as_str()
            .context("one page only")?;
        let second_page_url = format!("{first}&continue={token}");
        // Fetch every object, and keep those that have not changed since the backup.
        let mut objects = BTreeMap::new();
        let paths = TEST_RESOURCES.map(|plural| format!("/api/v1/namespaces/{namespace}/{plural}"));
        for list in paths.iter().map(String::as_str).chain(CLUSTER_LISTS) {
            for path in paths_of(&client, list).await? {
                let (status, bytes) = client.get_raw(&path).await?;
                if status == 200 && revision_of(&bytes).is_some_and(|at| at <= revision) {
                    objects.insert(path, bytes);
                }
            }
        }
        ensure!(
            objects.len() > usize::from(SECRETS),
            "the backup holds too little"
        );
        self.notes.push(format!(
            "a backup of revision {revision} with {} objects; {meanwhile} writes were acknowledged while it was taken; {} objects of it are known by their bytes",
            head["objects"],
            objects.len()
        ));
        let is_fault = false;
        self.load
            .mark(format!("saved revision {revision}"), is_fault);
        self.backup = Some(Backup {
            file,
            revision,
            objects,
            second_page_url,
            container,
        });
        Ok(())
    }

    /// Waits until no namespace is terminating. The restored cluster would finish deleting the
    /// namespace of an earlier scenario, whose objects would then seem lost.
    async fn wait_for_deletions(&self) -> anyhow::Result<()> {
        let client = self.any_client()?;
        let terminating = "/api/v1/namespaces?fieldSelector=status.phase%3DTerminating";
        self.wait_until("no namespace is terminating", async |_: &Self| {
            Ok(paths_of(client, terminating).await?.is_empty())
        })
        .await
    }

    async fn create_secrets(&self, namespace: &str) -> anyhow::Result<()> {
        let client = self.any_client()?;
        for n in 0..SECRETS {
            let text: String = (0..=n).map(|i| char::from(b'a' + (n ^ i) % 26)).collect();
            let body = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("fixed-{n}")},
                "stringData": {"secret": text.repeat(usize::from(n) * 40 + 1)}});
            let to = format!("/api/v1/namespaces/{namespace}/secrets");
            client.request_ok("POST", &to, Some(&body)).await?;
        }
        Ok(())
    }

    /// Starts a pod named `through`, which must keep running through the restore.
    async fn run_container(&self, namespace: &str) -> anyhow::Result<Container> {
        let client = self.any_client()?;
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "through"}, "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": "busybox:1.36", "command": ["sleep", marker(namespace)]}]}});
        client.request_ok("POST", &pods, Some(&body)).await?;
        let end = Instant::now() + STEP_TIMEOUT;
        loop {
            match observe_container(client, namespace).await {
                Ok(container) => return Ok(container),
                Err(error) => ensure!(Instant::now() < end, "the pod does not run: {error:#}"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Replaces the cluster by one that is restored from the backup:
    ///
    /// 1. Kills all servers, and pauses the load.
    /// 2. Restores the backup on server `role`, and starts that server.
    /// 3. Checks the restored objects and revisions, and resumes the load.
    /// 4. Checks that a server with its old disk is refused, and joins the others with empty disks.
    /// 5. Checks that the container has kept running throughout.
    pub(super) async fn restore(&mut self, role: usize) -> anyhow::Result<()> {
        let backup = self.backup.take().context("there is no backup")?;
        let name = self.name_of(role)?;
        let others: Vec<String> = self
            .roles
            .iter()
            .filter(|server| **server != name)
            .cloned()
            .collect();
        let last_old_revision = self.load.newest_revision();
        ensure!(
            last_old_revision > backup.revision,
            "nothing was written after the backup"
        );
        self.kill_servers_and_pause_load().await?;
        // For a fault, the load measures the time until its next acknowledged write.
        let is_fault = true;
        let restored_at = self
            .load
            .mark(format!("restoring revision {}", backup.revision), is_fault);
        self.restore_on_server(&name, &backup).await?;
        let begun = Instant::now();
        self.lab.run("start", &[&name]).await?;
        let client = self.clients[&name].clone();
        self.wait_until("the restored server is ready", async |_: &Self| {
            Ok(client.ready().await)
        })
        .await?;
        let startup_duration = begun.elapsed();
        let objects = self.compare(&client, &backup).await?;
        self.check_old_revisions_expired(&client, &backup, last_old_revision)
            .await?;
        // Later checks must tell the load's operations before the restore from those after it.
        self.restored = Some(Restored {
            at: restored_at,
            revision: backup.revision,
            since: backup.lowest_new_revision(),
            objects,
        });
        self.load.set_paused(false);
        self.notes.push(format!(
            "{name} was ready {:.1} s after its start from the backup",
            startup_duration.as_secs_f64()
        ));
        self.check_old_server_is_refused(&others[0], &client)
            .await?;
        for other in &others {
            self.join_with_empty_disk(other).await?;
        }
        self.check_container_survived(&backup).await
    }

    /// Returns once the load is idle, because none of its writes may reach the restored server
    /// before the objects are compared.
    async fn kill_servers_and_pause_load(&self) -> anyhow::Result<()> {
        let all = &self.roles;
        let measures_failover = false;
        self.kill(all, format!("killed {all:?}"), measures_failover)
            .await?;
        self.load.set_paused(true);
        let end = Instant::now() + STEP_TIMEOUT;
        while !self.load.is_idle() {
            ensure!(Instant::now() < end, "the load does not stop");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs `caravel snapshot restore` on the stopped server `name`.
    async fn restore_on_server(&self, name: &str, backup: &Backup) -> anyhow::Result<()> {
        let status = self.lab.status().await?;
        let address = status
            .servers()
            .find(|host| host.name == name)
            .map(|host| host.address.clone());
        let address = address.context("no address")?;
        let file = backup.file.to_string_lossy();
        let program = self.lab.program.to_string_lossy();
        let arguments = [
            "snapshot",
            "restore",
            &file,
            "--replace",
            "--advertise-address",
            &address,
        ];
        let output = self
            .lab
            .exec(name, &[&[&*program], &arguments[..]].concat())
            .await?;
        ensure!(output.contains("restored: "), "restoring says {output:?}");
        Ok(())
    }

    async fn join_with_empty_disk(&self, name: &str) -> anyhow::Result<()> {
        self.lab.reset_with_token(name).await?;
        self.lab.run("start", &[name]).await?;
        self.wait_until("the server is a voter", async |run: &Self| {
            let voters = run.lab.voters().await;
            Ok(voters.is_ok_and(|voters| voters.iter().any(|(_, voter)| voter == name)))
        })
        .await
    }

    /// Compares each object of the backup with the restored one. Returns the objects that the load
    /// had written, as they were restored.
    async fn compare(&mut self, client: &Client, backup: &Backup) -> anyhow::Result<Vec<Kept>> {
        let namespace = self.load.namespace().to_owned();
        let lowest_new_revision = backup.lowest_new_revision();
        let (list_revision, items) = client.list(&namespace).await?;
        ensure!(
            list_revision >= lowest_new_revision,
            "revision {list_revision} after the restore of {}",
            backup.revision
        );
        let (mut same, mut changed) = (0, 0);
        for (path, bytes) in &backup.objects {
            let (status, restored_bytes) = client.get_raw(path).await?;
            let is_newer = revision_of(&restored_bytes).is_some_and(|at| at >= lowest_new_revision);
            match (status, &restored_bytes == bytes) {
                (200, true) => same += 1,
                // Only a controller's new write, outside the test's namespace, is allowed.
                (200, false) if is_newer && !path.contains(&namespace) => changed += 1,
                _ => anyhow::bail!(
                    "{path} was {} and now has the status {status} and the body {}",
                    String::from_utf8_lossy(bytes),
                    String::from_utf8_lossy(&restored_bytes)
                ),
            }
        }
        self.notes.push(format!(
            "{same} objects came back byte for byte, {changed} were changed by the restored cluster since; the next revision is {list_revision}"
        ));
        let objects = items.into_iter().map(|(key, register)| Kept {
            key,
            values: register.values,
            revision: register.revision,
        });
        Ok(objects.collect())
    }

    /// Checks that clients cannot continue from a revision of the old cluster, whether with a
    /// watch, a continue token or a list at an exact revision. `last` is the old cluster's newest
    /// revision.
    async fn check_old_revisions_expired(
        &mut self,
        client: &Client,
        backup: &Backup,
        last: u64,
    ) -> anyhow::Result<()> {
        let namespace = self.load.namespace().to_owned();
        for after in [
            1,
            backup.revision - 1,
            backup.revision,
            backup.revision + 1,
            last,
        ] {
            let gone = client.is_expired(&namespace, after).await?;
            ensure!(gone, "a watch resumes from revision {after}");
        }
        let exact = format!(
            "{}?resourceVersionMatch=Exact&resourceVersion={}",
            path(&namespace, ""),
            backup.revision
        );
        for old in [&backup.second_page_url, &exact] {
            let (status, _) = client.get_raw(old).await?;
            ensure!(status == 410, "{old} returns {status} instead of 410");
        }
        self.notes
            .push("watches and lists at old revisions get 410".to_owned());
        Ok(())
    }

    /// Starts a server that still has the old cluster's disk. It must neither serve requests nor
    /// become a member of the restored cluster.
    async fn check_old_server_is_refused(
        &mut self,
        name: &str,
        restored: &Client,
    ) -> anyhow::Result<()> {
        let attempts = || self.lab.count_log_lines(name, "waiting for a majority");
        let before = attempts()?;
        self.lab.run("start", &[name]).await?;
        let client = self.clients[name].clone();
        let started = Instant::now();
        let mut listings = 0;
        // Repeat the checks for at least `OLD_SERVER_WAIT`. Continue until the members have been
        // listed once, and the old server has tried to reach a majority. On a busy machine, it may
        // need longer to open its store and make that attempt.
        while started.elapsed() < OLD_SERVER_WAIT || listings == 0 || attempts()? == before {
            ensure!(
                started.elapsed() < STEP_TIMEOUT,
                "{name} logged {} attempts to reach a majority, and the members were listed {listings} times",
                attempts()? - before
            );
            ensure!(
                !client.ready().await,
                "{name} of the old cluster says that it is ready"
            );
            let read = client.list_status(self.load.namespace()).await;
            ensure!(read != Some(200), "{name} of the old cluster serves reads");
            ensure!(restored.ready().await, "the restored server is not ready");
            // This can fail while the lab's load balancer has not yet noticed which server is
            // ready.
            if let Ok(voters) = self.lab.voters().await {
                ensure!(
                    voters.len() == 1,
                    "with a server of the old cluster there are {voters:?}"
                );
                listings += 1;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.lab.run("stop", &[name]).await?;
        self.notes.push(format!(
            "{name} of the old cluster was refused: not ready, no reads, no member"
        ));
        Ok(())
    }

    async fn check_container_survived(&mut self, backup: &Backup) -> anyhow::Result<()> {
        let namespace = self.load.namespace().to_owned();
        let client = self.any_client()?.clone();
        let pod = format!("/api/v1/namespaces/{namespace}/pods/through");
        self.wait_until("the pod and its node are ready again", async |_: &Self| {
            let pod = client.request_ok("GET", &pod, None);
            let nodes = client.request_ok("GET", "/api/v1/nodes", None);
            let (Ok(pod), Ok(nodes)) = (pod.await, nodes.await) else {
                return Ok(false);
            };
            let mut nodes = nodes["items"].as_array().into_iter().flatten();
            Ok(is_ready(&pod) && nodes.all(is_ready))
        })
        .await?;
        let now = observe_container(&client, &namespace).await?;
        ensure!(
            now == backup.container,
            "the container was {:?} and is {now:?}",
            backup.container
        );
        let (pid, _) = now.process;
        self.notes
            .push(format!("the container kept running as process {pid}"));
        Ok(())
    }
}

/// The digits of the namespace's name. The container sleeps for this many seconds, which makes its
/// command line unique on this machine.
fn marker(namespace: &str) -> String {
    namespace.chars().filter(char::is_ascii_digit).collect()
}

pub(super) fn is_ready(object: &Value) -> bool {
    let conditions = object["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

async fn observe_container(client: &Client, namespace: &str) -> anyhow::Result<Container> {
    let pod = client
        .request_ok(
            "GET",
            &format!("/api/v1/namespaces/{namespace}/pods/through"),
            None,
        )
        .await?;
    ensure!(is_ready(&pod), "not ready");
    let status = &pod["status"]["containerStatuses"][0];
    Ok(Container {
        id: status["containerID"]
            .as_str()
            .context("no container")?
            .to_owned(),
        restarts: status["restartCount"].as_u64().context("no count")?,
        process: find_process(&marker(namespace))?,
    })
}

/// Finds the process `sleep MARKER` on this machine. Returns its ID and its start time.
fn find_process(marker: &str) -> anyhow::Result<(u32, String)> {
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let words = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let mut words = words.split(|byte| *byte == 0);
        let is_match = words.next().is_some_and(|word| word.ends_with(b"sleep"))
            && words.next() == Some(marker.as_bytes());
        if is_match {
            let stat = std::fs::read_to_string(entry.path().join("stat"))?;
            // The start time is the 22nd field (proc(5)). The second field is the name in
            // parentheses, which may contain spaces, so the count starts after that name.
            let began = stat
                .rsplit_once(") ")
                .and_then(|(_, rest)| rest.split(' ').nth(19));
            return Ok((
                pid,
                began.context("a process without a start time")?.to_owned(),
            ));
        }
    }
    anyhow::bail!("no process runs `sleep {marker}`")
}

/// The paths of all objects in a list.
async fn paths_of(client: &Client, list: &str) -> anyhow::Result<Vec<String>> {
    let found = client.request_ok("GET", list, None).await?;
    let items = found["items"].as_array().context("a list without items")?;
    let paths = items.iter().filter_map(|item| {
        let name = item["metadata"]["name"].as_str()?;
        Some(match item["metadata"]["namespace"].as_str() {
            // For a list across all namespaces, insert the object's namespace into the path.
            Some(namespace) if !list.contains("/namespaces/") => {
                let (group, plural) = list.rsplit_once('/')?;
                format!("{group}/namespaces/{namespace}/{plural}/{name}")
            }
            _ => format!("{list}/{name}"),
        })
    });
    Ok(paths.collect())
}

fn revision_of(bytes: &[u8]) -> Option<u64> {
    revision(&serde_json::from_slice(bytes).ok()?)
}
