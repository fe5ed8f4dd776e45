//! Reports the directories of local-path volumes that no PersistentVolume refers to. That happens,
//! for example, after a restore of a datastore snapshot from before the volumes were created.

use super::daemons::from_nodes;
use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_api::storage::{LOCAL_PATH, local_path_parameters};
use caravel_client::{Api, Kubeconfig, connect};
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(45);
const PAGE: u32 = 500;
/// The most directories that are listed for one node. The rest are counted.
const MAX_LISTED: usize = 10;

/// Returns no findings if the search fails, for example because the user may not list volumes.
/// A node of release 0.4.0 or earlier reports no directories.
pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let found = tokio::time::timeout(TIMEOUT, search(kubeconfig, facts)).await;
    found.ok().and_then(Result::ok).unwrap_or_default()
}

async fn search(kubeconfig: &Kubeconfig, facts: &Facts) -> anyhow::Result<Vec<Finding>> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let classes = Api::<StorageClass>::all(client.clone())
        .list(&ListParams::default())
        .await?;
    // Each node responds with the paths of its volume directories.
    let nodes = from_nodes::<Vec<String>>(&client, facts, &report_path(&classes.items)).await;
    // A directory is created before its PersistentVolume. Listing the volumes after the directories
    // makes it unlikely that a volume being provisioned is reported.
    let volumes = Api::<PersistentVolume>::all(client);
    let mut parameters = ListParams::default().limit(PAGE);
    let mut used = BTreeSet::new();
    loop {
        let page = volumes.list(&parameters).await?;
        used.extend(page.items.into_iter().filter_map(directory_name));
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            break;
        }
    }
    Ok(nodes
        .into_iter()
        .filter_map(|(node, paths)| finding(node, paths, &used))
        .collect())
}

/// Returns the URL path at which a node lists the directories below these classes' `nodePath`s.
fn report_path(classes: &[StorageClass]) -> String {
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    for class in classes
        .iter()
        .filter(|class| class.provisioner == LOCAL_PATH)
    {
        if let Ok(parameters) = local_path_parameters(class) {
            query.append_pair("nodePath", &parameters.node_path);
        }
    }
    format!("/debug/volumes?{}", query.finish())
}

fn directory_name(volume: PersistentVolume) -> Option<String> {
    let spec = volume.spec?;
    let local = spec.local.map(|local| local.path);
    let path = local.or(spec.host_path.map(|host| host.path))?;
    Some(file_name(&path).to_owned())
}

/// Returns the last component of `path`. Only this component is compared, because it contains the
/// claim's UID and stays the same when the node's data directory is moved.
fn file_name(path: &str) -> &str {
    path.rsplit('/')
        .find(|part| !part.is_empty())
        .unwrap_or_default()
}

fn finding(node: String, mut paths: Vec<String>, used: &BTreeSet<String>) -> Option<Finding> {
    paths.retain(|path| !used.contains(file_name(path)));
    if paths.is_empty() {
        return None;
    }
    paths.sort();
    let named = paths
        .iter()
        .take(MAX_LISTED)
        .map(|path| format!("{path:.512}"));
    let mut list = Vec::from_iter(named).join(", ");
    if paths.len() > MAX_LISTED {
        list += &format!(" and {} more", paths.len() - MAX_LISTED);
    }
    Some(Finding {
        severity: Severity::Notice,
        code: "orphaned-volume",
        message: format!("{node} has volume data without a PersistentVolume: {list}"),
        remedy: "each name contains the namespace and the claim. `caravel volume restore` leaves a claim's previous data in such a directory. Copy the files into a new claim, or delete the directory".to_owned(),
        subject: node,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_without_a_volume_are_named() {
        let used = BTreeSet::from([file_name("/former/pvc-0/").to_owned()]);
        let named = |count| {
            let paths = (0..count)
                .map(|number| format!("/v/pvc-{number}"))
                .collect();
            finding("node a".into(), paths, &used).map(|finding| finding.message)
        };
        // `caravel volume restore` leaves such a directory behind.
        let restored = finding("node a".into(), vec!["/v/pvc-0_ns_data.1".into()], &used);
        let remedy = restored.unwrap().remedy;
        assert!(remedy.starts_with("each name contains"));
        assert!(remedy.contains("volume restore"));
        assert_eq!(named(1), None);
        assert!(named(2).unwrap().ends_with(": /v/pvc-1"));
        assert!(named(MAX_LISTED + 3).unwrap().ends_with(" and 2 more"));
    }
}
