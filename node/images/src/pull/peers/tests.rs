//! Tests of image pulls from honest and misbehaving peers. A *peer* is another node, which these
//! tests simulate with an image store in this process. The node that pulls is named `me`.
//!
//! A node *shares* an image with its peers if it got the image without credentials while sharing
//! was on. A layer's diff ID (the digest of its uncompressed tar) acts as its password: a node
//! requests the layer with a *ticket*, which is a hash of the node's name and the diff ID.

mod faults;

use std::io::Read;
use std::path::Path;

use futures::FutureExt;
use futures::future::BoxFuture;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::formats::platform::architecture;
use crate::pull::testing::{Content, Registry, Reply, open};
use crate::sharing::{Origin, PeerBody};
use crate::store::blobs::digest_of;
use crate::tests::tar_of;
use crate::{Credential, Keyring, Owner, PeerUse, PullError, Pulled};

const APP: &str = "a.test/team/app:1";
const REPOSITORY: &str = "a.test/team/app";
/// A `registries.yaml` with which a pull from the registry fails before it opens a connection.
const NO_REGISTRY: &str = "configs: {a.test: {tls: {ca_file: /nonexistent}}}";

#[derive(Clone)]
struct Node {
    store: ImageStore,
    directory: Arc<tempfile::TempDir>,
}

impl Node {
    fn new(registry: Option<&Registry>) -> Self {
        let (directory, store) = registry.map(Registry::store).unwrap_or_else(|| {
            let directory = tempfile::tempdir().unwrap();
            let store = open(directory.path(), NO_REGISTRY);
            (directory, store)
        });
        store.set_sharing(true).unwrap();
        Self {
            store,
            directory: directory.into(),
        }
    }

    fn write_archive(&self, architecture: &str, layer: &[u8]) -> std::path::PathBuf {
        let config = json!({"architecture": architecture, "os": "linux", "rootfs": {"diff_ids": [digest_of(layer)]}});
        let manifest = json!([{"Config": "c", "RepoTags": [APP], "Layers": ["l"]}]);
        let archive = tar_of(&[
            ("l", layer),
            ("c", config.to_string().as_bytes()),
            ("manifest.json", manifest.to_string().as_bytes()),
        ]);
        let path = self.directory.path().join("app.tar");
        std::fs::write(&path, archive).unwrap();
        path
    }

    async fn with_image(architecture: &str, layer: &[u8]) -> Self {
        let node = Self::new(None);
        let archive = node.write_archive(architecture, layer);
        node.store.import(&archive).await.unwrap();
        node
    }

    async fn pull(&self, name: &str, cluster: &Arc<Cluster>) -> Result<Pulled, PullError> {
        let usage = PeerUse::Images(cluster.clone());
        self.store.pull_with(name, &[], usage).await
    }

    /// This node's response when the node named `node` requests a layer. `None` is a refusal.
    fn layer_for(
        &self,
        node: &str,
        repository: &str,
        ticket: String,
    ) -> Option<Box<dyn Read + Send>> {
        let request = PeerRequest::Layer {
            repository: repository.into(),
            ticket,
        };
        self.store.respond(node, &request).unwrap()
    }

    fn layer_response(&self, layer: &[u8]) -> Option<Box<dyn Read + Send>> {
        self.layer_for("me", REPOSITORY, ticket("me", &digest_of(layer)))
    }

    fn count_files(&self, directory: &str) -> usize {
        let entries = std::fs::read_dir(self.directory.path().join(directory));
        entries.into_iter().flatten().count()
    }
}

/// Turns a request and its correct response into the response that a peer actually sends.
type Behaviour = fn(&PeerRequest, Vec<u8>) -> Result<PeerBody, PeerError>;

fn respond_with(bytes: Vec<u8>) -> Result<PeerBody, PeerError> {
    Ok(futures::stream::iter([Ok(bytes)]).boxed())
}

const HONEST: Behaviour = |_, bytes| respond_with(bytes);

/// The peers of a pull. Each is named by its index in `nodes`. All but the first are marked as
/// having failed recently, so the first is always tried first.
#[derive(Default)]
struct Cluster {
    nodes: Vec<(Node, Behaviour)>,
    /// The index of the peer that is not trusted to resolve tags to digests.
    untrusted: Option<usize>,
    /// The reported failures, as `PEER REASON`.
    faults: Mutex<Vec<String>>,
}

fn cluster_of(nodes: &[(&Node, Behaviour)]) -> Arc<Cluster> {
    let nodes = nodes
        .iter()
        .map(|(node, behaviour)| ((*node).clone(), *behaviour));
    Arc::new(Cluster {
        nodes: nodes.collect(),
        ..Cluster::default()
    })
}

impl Peers for Cluster {
    fn own_name(&self) -> &str {
        "me"
    }

    fn candidates(&self, _: &Reference) -> Vec<Peer> {
        let peer = |number: usize| Peer {
            name: number.to_string(),
            may_resolve_tags: self.untrusted != Some(number),
            has_failed_recently: number > 0,
        };
        (0..self.nodes.len()).map(peer).collect()
    }

    fn request<'a>(
        &'a self,
        peer: &'a str,
        request: &'a PeerRequest,
    ) -> BoxFuture<'a, Result<PeerBody, PeerError>> {
        let (node, behaviour) = &self.nodes[peer.parse::<usize>().unwrap()];
        async move {
            let response = node.store.respond("me", request).unwrap();
            let mut response = response.ok_or(PeerError::Absent)?;
            let mut bytes = Vec::new();
            response.read_to_end(&mut bytes).unwrap();
            behaviour(request, bytes)
        }
        .boxed()
    }

    fn failed(&self, peer: &str, error: &PeerError) {
        let secret = digest_of(&layer_with("hello"));
        assert!(
            !error.to_string().contains(&secret),
            "the error reveals a diff ID: {error}"
        );
        lock(&self.faults).push(format!("{peer} {}", error.fault().unwrap()));
    }

    fn received(&self, _: &Origin) {}
}

/// Builds a layer's tar with one file that contains `text`.
fn layer_with(text: &str) -> Vec<u8> {
    tar_of(&[("file", text.as_bytes())])
}

fn file_content(pulled: &Pulled) -> String {
    std::fs::read_to_string(pulled.image.layers[0].join("file")).unwrap()
}

fn from_peer(name: &str) -> BTreeSet<Origin> {
    [Origin::Peer(name.into())].into()
}

fn is_layer(request: &PeerRequest) -> bool {
    matches!(request, PeerRequest::Layer { .. })
}

const DAMAGED: Behaviour = |request, bytes| match request {
    PeerRequest::Layer { .. } => {
        respond_with(zstd::encode_all(&layer_with("evil")[..], 1).unwrap())
    }
    _ => respond_with(bytes),
};

#[tokio::test(start_paused = true)]
async fn a_bad_peer_is_reported_and_the_next_one_is_used() {
    let truncated: Behaviour = |request, mut bytes| {
        bytes.truncate(bytes.len() - usize::from(is_layer(request)));
        respond_with(bytes)
    };
    let endless: Behaviour = |request, bytes| match request {
        PeerRequest::Layer { .. } => Ok(futures::stream::repeat(Ok(vec![0; 4096])).boxed()),
        _ => respond_with(bytes),
    };
    let slow: Behaviour = |request, bytes| {
        if !is_layer(request) {
            return respond_with(bytes);
        }
        let byte = |byte| tokio::time::sleep(Duration::from_secs(20)).map(move |()| Ok(vec![byte]));
        Ok(futures::stream::iter(bytes).then(byte).boxed())
    };
    let busy: Behaviour = |request, bytes| match request {
        PeerRequest::Layer { .. } => Err(PeerError::Busy),
        _ => respond_with(bytes),
    };
    let silent: Behaviour = |_, _| Ok(futures::stream::pending().boxed());
    let nonsense: Behaviour = |_, _| respond_with(b"<html>".into());
    let source = Node::with_image(architecture(), &layer_with("hello")).await;
    // Columns: the behaviour of peer 0, and the faults that are reported. Being busy is allowed.
    for (behaviour, faults) in [
        (DAMAGED, &["0 damaged"][..]),
        (truncated, &["0 damaged"]),
        (endless, &["0 too_long"]),
        (slow, &["0 too_slow"]),
        (silent, &["0 too_slow"]),
        (nonsense, &["0 damaged"]),
        (busy, &[]),
    ] {
        let node = Node::new(None);
        // With only the bad peer, the pull fails, names that peer, and leaves no files, not even
        // in `ingest`, the directory of unfinished downloads.
        let alone = cluster_of(&[(&source, behaviour)]);
        let error = node.pull(APP, &alone).await.unwrap_err().message;
        assert!(error.contains(", node 0 "), "{error}");
        assert_eq!(node.store.list().unwrap(), []);
        assert_eq!(
            node.count_files("layers") + node.count_files("ingest"),
            0,
            "{error}"
        );
        // With an honest peer as well, the layer comes from that peer.
        let both = cluster_of(&[(&source, behaviour), (&source, HONEST)]);
        let pulled = node.pull(APP, &both).await.unwrap();
        assert_eq!(file_content(&pulled), "hello");
        assert_eq!(pulled.origins, from_peer("1"));
        assert_eq!(*lock(&both.faults), faults);
    }
}

#[tokio::test]
async fn a_tag_needs_the_agreement_of_the_trusted_peers() {
    let good = Node::with_image(architecture(), &layer_with("hello")).await;
    let evil = Node::with_image(architecture(), &layer_with("evil")).await;
    let foreign = Node::with_image("s390x", &layer_with("foreign")).await;
    // This peer claims that its s390x image is for this machine.
    let mislabelled: Behaviour = |request, bytes| match request {
        PeerRequest::Resolve { .. } => {
            let offer = String::from_utf8(bytes).unwrap();
            respond_with(offer.replace("s390x", architecture()).into())
        }
        _ => respond_with(bytes),
    };
    // This node got the image while sharing was off, so it can report the tag but not send it.
    let unshared = Node::new(None);
    unshared.store.set_sharing(false).unwrap();
    let archive = unshared.write_archive(architecture(), &layer_with("hello"));
    unshared.store.import(&archive).await.unwrap();
    // It has no `tar-split` file, which it would need to rebuild the exact tar of the layer.
    assert_eq!(unshared.count_files("tar-split"), 0);
    // Columns: the peers, the index of a peer that may not resolve tags, and the content of the
    // pulled image's file or a part of the error. `evil` follows the protocol, but has another
    // image under the tag.
    for (nodes, untrusted, expected) in [
        (&[(&good, HONEST), (&good, HONEST)][..], None, "hello"),
        (
            &[(&evil, HONEST), (&good, HONEST)],
            None,
            "nodes 0 and 1 have different",
        ),
        (
            &[(&evil, HONEST), (&unshared, HONEST)],
            None,
            "nodes 0 and 1 have different",
        ),
        (&[(&evil, HONEST), (&good, HONEST)], Some(0), "hello"),
        (&[(&evil, HONEST)], Some(0), "none shares"),
        (&[(&unshared, HONEST)], None, "none shares"),
        (&[(&foreign, HONEST), (&good, HONEST)], None, "hello"),
        (&[(&foreign, HONEST)], None, "node 0 has it for linux/s390x"),
        (
            &[(&foreign, mislabelled)],
            None,
            "the image is for linux/s390x",
        ),
    ] {
        let mut cluster = cluster_of(nodes);
        Arc::get_mut(&mut cluster).unwrap().untrusted = untrusted;
        let node = Node::new(None);
        let outcome = node.pull(APP, &cluster).await;
        let outcome = outcome.map_or_else(|error| error.message, |pulled| file_content(&pulled));
        assert!(outcome.contains(expected), "{expected}: {outcome}");
    }

    // A peer cannot replace a tag that the pulling node already has.
    let only_evil = cluster_of(&[(&evil, HONEST)]);
    assert!(
        good.pull(APP, &only_evil).await.is_err(),
        "a tag was replaced"
    );
    // With `PeerUse::Layers`, as for `imagePullPolicy: Always`, only the registry resolves tags.
    let node = Node::new(None);
    let pulled = node
        .store
        .pull_with(APP, &[], PeerUse::Layers(only_evil))
        .await;
    assert!(pulled.is_err(), "a tag was resolved without its registry");
}

#[tokio::test]
async fn a_tag_from_a_peer_is_not_offered_to_other_nodes() {
    let evil = Node::with_image(architecture(), &layer_with("evil")).await;
    let good = Node::with_image(architecture(), &layer_with("hello")).await;
    // `deceived` gets the tag from `evil`. Its Node status must list only the digest.
    let deceived = Node::new(None);
    let pulled = deceived.pull(APP, &cluster_of(&[(&evil, HONEST)])).await;
    let names = pulled.unwrap().image.references;
    let by_digest = names.iter().find(|name| name.contains('@')).unwrap();
    let listed = deceived.store.list_for_status().unwrap();
    assert_eq!(listed[0].references, std::slice::from_ref(by_digest));

    let outcome = async |name: &str, cluster: &Arc<Cluster>| {
        let node = Node::new(None);
        let pulled = node.pull(name, cluster).await;
        pulled.map_or_else(|error| error.message, |pulled| file_content(&pulled))
    };
    // Other nodes can pull that image from `deceived` by digest, but not by tag.
    let alone = cluster_of(&[(&deceived, HONEST)]);
    let error = outcome(APP, &alone).await;
    assert!(error.contains("none shares the image"), "{error}");
    assert_eq!(outcome(by_digest, &alone).await, "evil");
    // The false tag does not count as a disagreement with `good`.
    let both = cluster_of(&[(&deceived, HONEST), (&good, HONEST)]);
    assert_eq!(outcome(APP, &both).await, "hello");

    // Once an import has set the tag, `deceived` offers it.
    let archive = deceived.write_archive(architecture(), &layer_with("hello"));
    deceived.store.import(&archive).await.unwrap();
    assert_eq!(outcome(APP, &alone).await, "hello");
}

#[tokio::test]
async fn the_registry_resolves_tags_and_sends_only_the_layers_that_peers_do_not() {
    let mut content = Content::default();
    let manifest = content.image(architecture(), "hello");
    let index = content.index(&[(&manifest, json!({"architecture": architecture()}))]);
    let registry = Registry::start(content.clone(), |_, reply| reply).await;
    let source = Node::new(Some(&registry));
    source.store.pull(APP, &[]).await.unwrap();
    source.store.collect_leftovers().unwrap();
    let evil = Node::with_image(architecture(), &layer_with("evil")).await;
    let from_registry = BTreeSet::from([Origin::Registry(registry.host.clone())]);
    // This registry resolves the tag with HEAD, but refuses every download.
    let rate_limited = Registry::start(content, |request, reply| {
        if request.0.starts_with("head") {
            return reply;
        }
        Reply::new(429, "retry-after: 3600\r\n", "")
    })
    .await;
    let by_digest = format!("{REPOSITORY}@{}", index["digest"].as_str().unwrap());
    // Columns: the reachable registry, the image's name, the peers, and the layer's source.
    for (registry, name, nodes, origins) in [
        (
            Some(&registry),
            APP,
            &[(&source, HONEST)][..],
            from_peer("0"),
        ),
        // The registry is the fallback for a peer that sends a bad layer, or has another image.
        (
            Some(&registry),
            APP,
            &[(&source, DAMAGED)],
            from_registry.clone(),
        ),
        (
            Some(&registry),
            APP,
            &[(&evil, HONEST)],
            from_registry.clone(),
        ),
        (
            Some(&rate_limited),
            APP,
            &[(&evil, HONEST), (&source, HONEST)],
            from_peer("1"),
        ),
        // A pull by digest needs no registry.
        (
            None,
            &by_digest,
            &[(&evil, HONEST), (&source, HONEST)],
            from_peer("1"),
        ),
    ] {
        let node = Node::new(registry);
        let pulled = node.pull(name, &cluster_of(nodes)).await.unwrap();
        assert_eq!(
            (file_content(&pulled), pulled.origins),
            ("hello".into(), origins)
        );
        assert!(node.store.get(&by_digest).unwrap().is_some());
        assert_eq!(node.count_files("ingest"), 0);
    }
    // The registry has named the digest, so a peer's other image under the tag is not accepted.
    let node = Node::new(Some(&rate_limited));
    assert!(
        node.pull(APP, &cluster_of(&[(&evil, HONEST)]))
            .await
            .is_err()
    );
}

fn login(owner: &Owner) -> Vec<Credential> {
    let mut keyring = Keyring::default();
    let config = br#"{"a.test": {"username": "u", "password": "p"}}"#;
    keyring.add_dockercfg(config, owner).unwrap();
    keyring.lookup(&Reference::parse(APP).unwrap())
}

#[tokio::test]
async fn a_private_layer_is_sent_only_to_a_node_that_has_logged_in_to_its_registry() {
    let mut content = Content::default();
    let manifest = content.image(architecture(), "secret");
    let manifest = manifest["digest"].as_str().unwrap();
    let registry = Registry::start(content, |request, reply| {
        // `dTpw` is `u:p` in Base64.
        if request.has("Basic dTpw") {
            return reply;
        }
        Reply::new(401, "www-authenticate: Basic realm=\"r\"\r\n", "")
    })
    .await;
    let diff = digest_of(&layer_with("secret"));
    for owner in [Owner::Secret("uid".into()), Owner::Node] {
        let source = Node::new(Some(&registry));
        let image = source.store.pull(APP, &login(&owner)).await.unwrap();
        let cluster = cluster_of(&[(&source, HONEST)]);
        let node = Node::new(Some(&registry));
        // Without a login, a node gets the image neither from the registry nor from the peer.
        for name in [APP, &format!("{REPOSITORY}@{manifest}")] {
            let error = node.pull(name, &cluster).await.unwrap_err().message;
            assert!(
                error.contains("401") && error.contains("none shares the image"),
                "{error}"
            );
        }
        // The peer withholds the manifest and the configuration, which reveals the diff IDs.
        for digest in [manifest, &image.id] {
            let request = PeerRequest::Document {
                repository: REPOSITORY.into(),
                digest: digest.into(),
            };
            assert!(source.store.respond("me", &request).unwrap().is_none());
        }
        // A valid ticket is useless to another node, and for another repository.
        let own_ticket = || ticket("me", &diff);
        assert!(
            source
                .layer_for("eavesdropper", REPOSITORY, own_ticket())
                .is_none()
        );
        assert!(
            source
                .layer_for("me", "b.test/tenant", own_ticket())
                .is_none()
        );

        // With a login, the node reads the configuration from the registry, and so has a ticket.
        let usage = PeerUse::Images(cluster);
        let pulled = node.store.pull_with(APP, &login(&owner), usage).await;
        assert_eq!(pulled.unwrap().origins, from_peer("0"));
        // Every pod may use the node's own login, but a Secret's login must be presented.
        let is_usable_without_login = node.store.get_for(APP, &[]).unwrap().is_some();
        assert_eq!(is_usable_without_login, owner == Owner::Node);
    }
}

#[tokio::test]
async fn every_layer_is_reproduced_byte_for_byte() {
    if caravel_support::skip::without_root() {
        return;
    }
    let long = "d/".repeat(80) + "long";
    let names = [
        "a",
        "b",
        "d/a",
        "d/.wh.a",
        "d/.wh..wh..opq",
        "link/a",
        ".wh.b",
        &long,
    ];
    for seed in 0..24 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(0);
        let mut link = header.clone();
        link.set_entry_type(tar::EntryType::Symlink);
        builder.append_link(&mut link, "link", "d").unwrap();
        for _ in 0..random.random_range(0..6) {
            let size = [0, 1, 512, 700, 70_000, 300_000][random.random_range(0..6)];
            let content = vec![random.random_range(0..3); size];
            header.set_size(size as u64);
            let name = names[random.random_range(0..names.len())];
            builder
                .append_data(&mut header, name, &content[..])
                .unwrap();
        }
        let mut layer = builder.into_inner().unwrap();
        layer.extend(b"after the end marker");
        let node = Node::with_image(architecture(), &layer).await;
        let sent = zstd::decode_all(node.layer_response(&layer).unwrap()).unwrap();
        assert!(sent == layer, "seed {seed}");
    }
}

#[tokio::test]
async fn a_layer_outlives_garbage_collection_while_it_is_sent() {
    let layer = layer_with("hello");
    let node = Node::with_image(architecture(), &layer).await;
    let upload = node.layer_response(&layer).unwrap();
    node.store.remove(APP).unwrap();
    node.store.gc(&BTreeSet::new()).unwrap();
    assert!(node.layer_response(&layer).is_none());
    assert_eq!(zstd::decode_all(upload).unwrap(), layer);
    node.store.gc(&BTreeSet::new()).unwrap();
    assert_eq!(
        node.count_files("layers") + node.count_files("tar-split"),
        0
    );
}

#[tokio::test]
async fn a_layer_that_is_damaged_on_disk_is_sent_only_once() {
    let layer = layer_with("hello");
    for content in ["jello", "hell"] {
        let node = Node::with_image(architecture(), &layer).await;
        let image = node.store.get(APP).unwrap().unwrap();
        std::fs::write(image.layers[0].join("file"), content).unwrap();
        assert_ne!(
            zstd::decode_all(node.layer_response(&layer).unwrap()).ok(),
            Some(layer.clone())
        );
        assert!(node.layer_response(&layer).is_none());
    }
}

#[tokio::test]
async fn archives_of_a_directory_are_imported_again_when_sharing_starts() {
    let layer = layer_with("hello");
    let node = Node::new(None);
    node.write_archive(architecture(), &layer);
    // Columns: whether sharing is on, the number of imports, and whether the layer can be sent.
    for (is_on, imports, can_send) in [
        (false, 1, false),
        (true, 1, true),
        (true, 0, true),
        (false, 0, true), // Turning sharing off does not undo the second import.
    ] {
        node.store.set_sharing(is_on).unwrap();
        let imported = node.store.import_directory(node.directory.path()).await;
        assert_eq!(
            (imported.len(), node.layer_response(&layer).is_some()),
            (imports, can_send)
        );
    }
}

#[test]
fn the_sharing_files_of_an_earlier_release_are_read() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/images/sharing");
    let root = tempfile::tempdir().unwrap();
    std::fs::write(root.path().join("file"), "hello").unwrap();
    let mut tar = Vec::new();
    crate::unpack::tar_split::Assembler::open(&fixture.join("tar-split"), root.path())
        .and_then(|mut assembler| assembler.read_to_end(&mut tar))
        .unwrap();
    let diff = std::fs::read_to_string(fixture.join("diff-id")).unwrap();
    assert_eq!(digest_of(&tar), diff.trim());
    let index = std::fs::read(fixture.join("index.json")).unwrap();
    let index: crate::store::index::Index = serde_json::from_slice(&index).unwrap();
    let tag = "registry.invalid/fixture:1";
    assert!(index.is_shared(tag, &index.references[tag]));
    assert!(index.peer_tags.contains(tag));
}
