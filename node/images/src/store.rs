//! The node's image store, which is one directory:
//!
//! ```text
//! index.json          references, and who may use private images
//! blobs/sha256/HEX    manifests and configurations
//! layers/HEX          unpacked layers, by diff ID
//! ingest/             partial downloads
//! tar-split/HEX       records from which a layer's tar is rebuilt for other nodes (peers)
//! ```
//!
//! Several processes may use the store at once (the node daemon and `caravel image import`). The
//! index is replaced atomically under a lock, and is read again when it has changed. A layer
//! directory gets its final name only when the layer is complete. Garbage collection never deletes
//! a layer that its caller reports as in use.
//!
//! A *diff ID* is the digest of a layer's uncompressed tar.

pub mod blobs;
pub mod collection;
pub mod index;
pub mod ingest;
pub mod lease;
pub mod scratch;
pub mod settings;
pub mod space;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use caravel_host::fair::FairSemaphore;
use rustix::fs::FlockOperation;

use crate::formats::json;
use crate::formats::manifest::{Config, Document, MAX_DOCUMENT_BYTES};
use crate::formats::reference::{InvalidReference, Reference, is_digest};
use crate::image::{Image, ImageConfig};
use crate::mutex::lock;
use crate::pull::credentials::Credential;
use crate::pull::flights::Flights;
use crate::pull::registries::Registries;
use crate::unpack::layer::LayerError;
use blobs::{BlobError, Blobs};
use index::Index;
use settings::Settings;

/// The most layers that one process unpacks at a time.
const MAX_UNPACKS: usize = 4;
/// An empty file, present while the node shares images.
const SHARING_FILE: &str = "sharing";

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{operation} {path}: {source}")]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error("unpack layer {digest}: {source}")]
    Layer { digest: String, source: LayerError },
    #[error("layer {digest} unpacks to {actual}, but its image says {expected}: refused")]
    WrongDiff {
        digest: String,
        expected: String,
        actual: String,
    },
    #[error("{what} {digest} cannot be read: {source}")]
    Document {
        what: &'static str,
        digest: String,
        source: serde_json::Error,
    },
    #[error("image {digest} is malformed: {why}")]
    Malformed { digest: String, why: &'static str },
    #[error(transparent)]
    Reference(#[from] InvalidReference),
}

/// The image store of one machine. Cheap to clone.
#[derive(Clone)]
pub struct ImageStore {
    pub(crate) inner: Arc<StoreState>,
    /// The Kubernetes namespace that this handle pulls for. See [`Self::for_namespace`].
    pub(crate) namespace: Arc<str>,
}

/// The state that all handles of an [`ImageStore`] share.
pub(crate) struct StoreState {
    root: PathBuf,
    pub(crate) blobs: Blobs,
    pub(crate) registries: Mutex<Arc<Registries>>,
    pub(crate) settings: Settings,
    /// The pulls in progress, so that an identical pull can wait for their result.
    pub(crate) flights: Flights,
    pub(crate) cache: Mutex<Cache>,
    /// Limits concurrent unpacking. A permit is never held while waiting for a registry.
    pub(crate) unpacks: FairSemaphore<Arc<str>>,
}

#[derive(Default)]
pub(crate) struct Cache {
    index: Index,
    /// The mtime and length that `index.json` had when it was read. `None` forces a new read.
    pub read_at: Option<(SystemTime, u64)>,
    /// The images by their manifest's digest.
    pub images: BTreeMap<String, Image>,
}

impl ImageStore {
    /// Opens the store in the node's data directory, which the daemon and `caravel image` share.
    pub fn of_node(
        data_dir: &Path,
        registries: Registries,
        settings: Settings,
    ) -> Result<Self, StoreError> {
        Self::open(&data_dir.join("image-store"), registries, settings)
    }

    /// Returns a handle for the pulls of one namespace's pods. Unpacking is scheduled fairly
    /// between namespaces.
    #[must_use]
    pub fn for_namespace(&self, namespace: &str) -> Self {
        Self {
            inner: self.inner.clone(),
            namespace: namespace.into(),
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.inner.settings
    }

    /// Replaces the mirrors and credentials, for the pulls that start from now on.
    pub fn set_registries(&self, registries: Registries) {
        *lock(&self.inner.registries) = Arc::new(registries);
    }

    /// Sets whether images that are added from now on are prepared for peers. The setting is stored
    /// on disk, since `caravel image` does not read the node's configuration. Blocks.
    pub fn set_sharing(&self, is_on: bool) -> Result<(), StoreError> {
        let path = self.inner.root.join(SHARING_FILE);
        let changed = match (self.inner.is_sharing(), is_on) {
            (false, true) => File::create(&path).map(drop),
            (true, false) => std::fs::remove_file(&path),
            _ => Ok(()),
        };
        changed.map_err(|source| StoreError::Io {
            operation: "write",
            path,
            source,
        })
    }

    /// Whether new images are prepared for peers. Blocks.
    pub fn is_sharing(&self) -> bool {
        self.inner.is_sharing()
    }

    /// Opens or creates the store in `root`. Blocks.
    pub fn open(
        root: &Path,
        registries: Registries,
        settings: Settings,
    ) -> Result<Self, StoreError> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let blobs = Blobs::open(root)?;
        let layers = root.join("layers");
        std::fs::create_dir_all(&layers).map_err(|source| StoreError::Io {
            operation: "create",
            path: layers,
            source,
        })?;
        let inner = StoreState {
            root: root.to_owned(),
            blobs,
            registries: Mutex::new(Arc::new(registries)),
            flights: Flights::default(),
            cache: Mutex::default(),
            settings,
            unpacks: FairSemaphore::new((cores + 1).min(MAX_UNPACKS)),
        };
        Ok(Self {
            inner: Arc::new(inner),
            namespace: "".into(),
        })
    }

    /// Finds an image by name, digest reference or ID. It checks no credentials: see
    /// [`Self::get_for`].
    pub fn get(&self, reference: &str) -> Result<Option<Image>, StoreError> {
        self.find(reference, |_index, _name, _manifest_digest| true)
    }

    /// As [`Self::get`], but a private image, which is one that was pulled with a pod's
    /// credentials, is found only with one of those credentials.
    pub fn get_for(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Option<Image>, StoreError> {
        // A proof identifies a credential without revealing its password. The index stores the
        // proofs of each pull.
        let proofs: Vec<String> = credentials.iter().flat_map(Credential::proofs).collect();
        self.find(reference, |index, name, manifest_digest| {
            index.allows(name, manifest_digest, &proofs)
        })
    }

    /// `is_allowed` gets the index, a name of the image, and the digest of its manifest.
    fn find(
        &self,
        reference: &str,
        is_allowed: impl Fn(&Index, &str, &str) -> bool,
    ) -> Result<Option<Image>, StoreError> {
        let index = self.inner.index()?;
        if is_digest(reference) {
            for (name, manifest_digest) in &index.references {
                let image = self.inner.image(manifest_digest)?;
                let is_match = image.id == reference || manifest_digest == reference;
                if is_match && is_allowed(&index, name, manifest_digest) {
                    return Ok(Some(image));
                }
            }
            return Ok(None);
        }
        let name = Reference::parse(reference)?;
        // A name with a digest is stored as `NAME@DIGEST`. The name is also looked up with its tag,
        // because earlier releases stored an archive's `NAME:TAG@DIGEST` unchanged.
        let keys = name
            .digest
            .iter()
            .map(|digest| name.at(digest))
            .chain([name.to_string()]);
        for key in keys {
            if let Some(manifest_digest) = index.references.get(&key)
                && is_allowed(&index, &key, manifest_digest)
            {
                return self.inner.image(manifest_digest).map(Some);
            }
        }
        Ok(None)
    }

    pub fn directory(&self) -> &Path {
        &self.inner.root
    }

    /// The image's OCI configuration, as JSON. Blocks.
    pub fn configuration(&self, image: &Image) -> Result<Vec<u8>, StoreError> {
        Ok(self.inner.blobs.read(&image.id, MAX_DOCUMENT_BYTES)?)
    }

    /// Lists the images by ID, each with the references of all its manifests. An unreadable image
    /// is skipped with a warning.
    pub fn list(&self) -> Result<Vec<Image>, StoreError> {
        let index = self.inner.index()?;
        let mut images = BTreeMap::<String, Image>::new();
        for digest in std::collections::BTreeSet::from_iter(index.references.values()) {
            match self.inner.image(digest) {
                Ok(image) => match images.get_mut(&image.id) {
                    Some(same) => same.references.extend(image.references),
                    None => {
                        images.insert(image.id.clone(), image);
                    }
                },
                Err(error) => tracing::warn!(digest, %error, "image left out of the list"),
            }
        }
        Ok(images.into_values().collect())
    }

    /// As [`Self::list`], without the tags that were resolved by a peer and not by a registry. Such
    /// tags are not offered to other nodes, so that a false tag does not spread.
    pub fn list_for_status(&self) -> Result<Vec<Image>, StoreError> {
        let (index, mut images) = (self.inner.index()?, self.list()?);
        for image in &mut images {
            (image.references).retain(|name| !index.peer_tags.contains(name));
        }
        Ok(images)
    }

    /// Removes one reference, and returns whether it existed. The next `gc` deletes an image that
    /// has no reference left.
    pub fn remove(&self, reference: &str) -> Result<bool, StoreError> {
        let keys = if is_digest(reference) {
            vec![reference.to_owned()]
        } else {
            // `NAME:TAG@DIGEST` is stored as `NAME@DIGEST`, but earlier releases stored it
            // unchanged, so try both forms.
            let name = Reference::parse(reference)?;
            let without_tag = name.digest.iter().map(|digest| name.at(digest));
            std::iter::once(name.to_string())
                .chain(without_tag)
                .collect()
        };
        let mut removed = false;
        self.inner
            .update_index(|index| removed = keys.iter().any(|key| index.remove(key)))?;
        Ok(removed)
    }
}

impl StoreState {
    pub(crate) fn layers_directory(&self) -> PathBuf {
        self.root.join("layers")
    }

    pub(crate) fn is_sharing(&self) -> bool {
        self.root.join(SHARING_FILE).exists()
    }

    pub(crate) fn tar_split_directory(&self) -> PathBuf {
        self.root.join("tar-split")
    }

    /// The path of the tar-split record that is needed to send the layer `diff_id` to a peer.
    pub(crate) fn tar_split_path(&self, diff_id: &str) -> Result<PathBuf, StoreError> {
        let layer = self.layer_path(diff_id)?;
        Ok(self
            .tar_split_directory()
            .join(layer.file_name().unwrap_or_default()))
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Locks the file `name` in the store. Returns `None` if a non-blocking `operation` finds the
    /// file locked.
    pub(crate) fn lock(
        &self,
        name: &str,
        operation: FlockOperation,
    ) -> Result<Option<File>, StoreError> {
        let path = self.root.join(name);
        let failed = |source| StoreError::Io {
            operation: "lock",
            path: path.clone(),
            source,
        };
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(failed)?;
        match rustix::fs::flock(&file, operation) {
            Ok(()) => Ok(Some(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(failed(error.into())),
        }
    }

    pub(crate) fn index(&self) -> Result<Index, StoreError> {
        let path = self.root.join("index.json");
        let stamp = match path.metadata() {
            Ok(meta) => meta.modified().ok().map(|at| (at, meta.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Index::default()),
            Err(source) => {
                return Err(StoreError::Io {
                    operation: "read",
                    path,
                    source,
                });
            }
        };
        let mut cache = lock(&self.cache);
        if stamp.is_none() || cache.read_at != stamp {
            let bytes = std::fs::read(&path).map_err(|source| StoreError::Io {
                operation: "read",
                path,
                source,
            })?;
            cache.index =
                serde_json::from_slice(&bytes).map_err(|source| StoreError::Document {
                    what: "index",
                    digest: "index.json".into(),
                    source,
                })?;
            cache.read_at = stamp;
            cache.images.clear();
        }
        Ok(cache.index.clone())
    }

    /// Modifies the index under its lock, and writes it if it changed.
    pub(crate) fn update_index(&self, change: impl FnOnce(&mut Index)) -> Result<(), StoreError> {
        let _lock = self.lock("index.lock", FlockOperation::LockExclusive)?;
        // Bypass the cache: another process may have written a file with the same length and mtime.
        lock(&self.cache).read_at = None;
        let mut index = self.index()?;
        let before = index.clone();
        change(&mut index);
        if index == before {
            return Ok(());
        }
        let path = self.root.join("index.json");
        let failed = |source| StoreError::Io {
            operation: "write",
            path: path.clone(),
            source,
        };
        let mut file = caravel_host::files::Replacement::new(&path, 0o600).map_err(failed)?;
        serde_json::to_writer_pretty(&mut file, &index).map_err(|error| failed(error.into()))?;
        file.commit_content().map_err(failed)?;
        let mut cache = lock(&self.cache);
        cache.read_at = None;
        Ok(())
    }

    /// Reads the manifest with this digest, and the image configuration that it names.
    pub(crate) fn documents(&self, digest: &str) -> Result<(Document, Config), StoreError> {
        let document: Document = json::from_slice(&self.blobs.read(digest, MAX_DOCUMENT_BYTES)?)
            .map_err(|source| StoreError::Document {
                what: "manifest",
                digest: digest.to_owned(),
                source,
            })?;
        let malformed = |why| StoreError::Malformed {
            digest: digest.to_owned(),
            why,
        };
        let descriptor = document
            .config
            .as_ref()
            .ok_or_else(|| malformed("its manifest names no configuration"))?;
        let config: Config = json::from_slice(
            &self.blobs.read(&descriptor.digest, MAX_DOCUMENT_BYTES)?,
        )
        .map_err(|source| StoreError::Document {
            what: "configuration",
            digest: descriptor.digest.clone(),
            source,
        })?;
        if document.layers(&config).is_none() {
            return Err(malformed(
                "its configuration and its manifest differ in the number of layers",
            ));
        }
        Ok((document, config))
    }

    /// Returns the image whose manifest has this digest, from the cache if possible.
    pub(crate) fn image(&self, digest: &str) -> Result<Image, StoreError> {
        if let Some(image) = lock(&self.cache).images.get(digest) {
            return Ok(image.clone());
        }
        let (document, config) = self.documents(digest)?;
        let layers = self.layer_directories(digest, &config)?;
        let references = self
            .index()?
            .references
            .into_iter()
            .filter(|(_, other)| other == digest)
            .map(|(name, _)| name)
            .collect();
        let sizes = document.layers.iter().map(|layer| layer.size);
        let size = sizes.fold(self.blobs.size(digest), u64::saturating_add);
        let defaults = config.config;
        let image = Image {
            id: document
                .config
                .map(|config| config.digest)
                .unwrap_or_default(),
            references,
            size,
            config: ImageConfig {
                entrypoint: defaults.entrypoint,
                cmd: defaults.cmd,
                env: defaults.env,
                user: defaults.user,
                working_dir: defaults.working_dir,
                volumes: defaults.volumes.into_keys().map(PathBuf::from).collect(),
                stop_signal: defaults.stop_signal.filter(|signal| !signal.is_empty()),
            },
            layers,
        };
        lock(&self.cache)
            .images
            .insert(digest.to_owned(), image.clone());
        Ok(image)
    }

    /// The directories of an image's layers, the topmost first.
    fn layer_directories(
        &self,
        manifest_digest: &str,
        config: &Config,
    ) -> Result<Vec<PathBuf>, StoreError> {
        let mut layers = Vec::new();
        // An image may have an extra top layer that restores the attributes of directories (see
        // `crate::unpack::implied`). That layer is named after the manifest's digest.
        let extra_layer = self.layer_path(manifest_digest)?;
        if extra_layer.exists() {
            layers.push(extra_layer);
        }
        for diff_id in config.rootfs.diff_ids.iter().rev() {
            let path = self.layer_path(diff_id)?;
            // A layer, such as an empty one, may occur twice, but overlayfs refuses duplicates.
            if !layers.contains(&path) {
                layers.push(path);
            }
        }
        Ok(layers)
    }

    pub(crate) fn layer_path(&self, diff_id: &str) -> Result<PathBuf, StoreError> {
        match diff_id.strip_prefix("sha256:") {
            Some(hex) if is_digest(diff_id) => Ok(self.layers_directory().join(hex)),
            _ => Err(BlobError::NotADigest(diff_id.to_owned()).into()),
        }
    }
}
