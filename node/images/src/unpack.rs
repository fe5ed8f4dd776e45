//! Unpacks verified blobs into layer directories, and commits those as an image. See
//! docs/adr/032-*.
//!
//! A layer with its final name must be complete, even after a power cut. So an unpacked layer is
//! first *staged* under a temporary name. The commit calls `syncfs` once for the whole image, and
//! only then renames its layers to their diff IDs (the digests of the uncompressed tars):
//!
//! ```text
//! .unpack-XXXX-<diff ID>/root  ->  .staged-<boot ID>-<diff ID>  ->  <diff ID>
//! ```
//!
//! The boot ID keeps a staged layer from being reused after a reboot, which may lose unsynced data.
//!
//! If the node shares images with other nodes, unpacking also writes a tar-split *record*, from
//! which the layer's tar can be rebuilt for them.

pub mod implied;
pub mod layer;
pub mod rooted;
pub mod tar_split;

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, Weak};

use caravel_host::spawn_blocking;

use crate::formats::compression::{BUFFER_BYTES, Window, decompressed, needs_larger_window};
use crate::formats::manifest::Descriptor;
use crate::image::Image;
use crate::mutex::lock;
use crate::store::blobs::Hashing;
use crate::store::lease::Lease;
use crate::store::scratch::Scratch;
use crate::store::{ImageStore, StoreError, StoreState};
use layer::LayerError;
use tar_split::{Splitter, Tee};

/// The number of an image's layers that are downloaded or unpacked at a time.
pub(crate) const PARALLEL_LAYERS: usize = 4;
/// The free disk space is checked each time that this many bytes of a layer have been read.
const SPACE_CHECK_BYTES: usize = 1 << 20;

/// The name prefix of the layers that were staged in this boot.
pub(crate) static STAGED_PREFIX: LazyLock<String> = LazyLock::new(|| {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| {
        caravel_host::clock::machine_now()
            .as_nanosecond()
            .to_string()
    });
    format!(".staged-{}-", boot.trim())
});

/// Held while a layer is unpacked with the largest zstd window, which needs 512 MiB of memory. So
/// only one layer at a time uses that window.
static LARGEST_WINDOW: Mutex<()> = Mutex::new(());

/// The references and access rules with which an image is added to the store's index of images.
pub(crate) struct IndexEntry {
    pub references: Vec<String>,
    /// Strings that identify the credentials that pulled the image, such as `secret:<uid>`. A pod
    /// needs one of them to use the image. If there are none, any pod may use it.
    pub proofs: Vec<String>,
    /// Whether a reference that already names another image is moved to this one.
    pub moves_existing_tags: bool,
    /// Whether the image may be sent to any node, because no credential was needed to get it.
    pub is_shared: bool,
    /// Whether the tag's digest came from another node, and was not confirmed by the registry.
    pub is_peer_tag: bool,
    /// Whether garbage collection must keep the image.
    pub is_pinned: bool,
}

impl ImageStore {
    /// The distinct layers of a stored manifest with their diff IDs, largest first, so that a large
    /// layer does not start last and delay the whole image.
    pub(crate) async fn layers_of(
        &self,
        manifest_digest: &str,
    ) -> Result<Vec<(Descriptor, String)>, StoreError> {
        let store = self.clone();
        let manifest_digest = manifest_digest.to_owned();
        let (document, config) =
            spawn_blocking(move || store.inner.documents(&manifest_digest)).await?;
        let mut layers = document.layers(&config).unwrap_or_default();
        let mut seen = std::collections::BTreeSet::new();
        layers.retain(|(_, diff_id)| seen.insert(*diff_id));
        layers.sort_by_key(|(blob, _)| std::cmp::Reverse(blob.size));
        Ok(layers
            .into_iter()
            .map(|(blob, diff_id)| (blob.clone(), diff_id.to_owned()))
            .collect())
    }

    /// Stages the layer `diff_id` from `file`, which has the digest `blob`. The work stops when the
    /// future is dropped. `lease` protects the files from garbage collection until the work ends.
    pub(crate) async fn unpack(
        &self,
        file: PathBuf,
        blob: String,
        diff_id: String,
        lease: &Lease,
    ) -> Result<(), StoreError> {
        // The number of concurrent unpacks is limited, and shared fairly between namespaces.
        let permit = self.inner.unpacks.acquire(&self.namespace).await;
        // `alive` is dropped with the future, which the job notices through the weak `caller`.
        let alive = Arc::new(());
        let job = UnpackJob {
            store: self.clone(),
            file,
            blob,
            diff_id,
            caller: Arc::downgrade(&alive),
            _lease: lease.clone(),
        };
        spawn_blocking(move || {
            let _permit = permit;
            // Start with a small zstd window, and start over if the layer needs a larger one.
            match job.run(Window::Usual) {
                Err(StoreError::Layer {
                    source: LayerError::Read(source) | LayerError::Create { source, .. },
                    ..
                }) if needs_larger_window(&source) => {
                    let _guard = lock(&LARGEST_WINDOW);
                    job.run(Window::Largest)
                }
                result => result,
            }
        })
        .await
    }

    /// Adds an image to the index, as `entry` describes. All its layers must be staged or have
    /// their final names. The work stops when the future is dropped.
    pub(crate) async fn commit(
        &self,
        manifest_digest: String,
        mut entry: IndexEntry,
        lease: &Lease,
    ) -> Result<Image, StoreError> {
        let store = self.clone();
        let lease = lease.clone();
        // As in `unpack`, the blocking work notices through `caller` that the future was dropped.
        let alive = Arc::new(());
        let caller = Arc::downgrade(&alive);
        spawn_blocking(move || {
            let _lease = lease;
            let store = &store.inner;
            // If the index already refers to this image, its layers have their final names.
            let is_indexed = store
                .index()?
                .references
                .values()
                .any(|known| *known == manifest_digest);
            if !is_indexed {
                store.publish_layers(&manifest_digest, &caller)?;
            }
            // If every pod may already use this image, do not restrict it to these credentials.
            if !entry.proofs.is_empty()
                && store.is_usable_by_all_pods(&manifest_digest, &entry.references)?
            {
                entry.proofs.clear();
            }
            let is_shared = entry.is_shared && store.is_sharing();
            // Copy the references, because existing tags may be removed from `entry` below.
            let shared_references = is_shared.then(|| entry.references.clone());
            store.update_index(|index| {
                if !entry.moves_existing_tags {
                    entry
                        .references
                        .retain(|name| !index.references.contains_key(name));
                }
                index.add(&manifest_digest, &entry.references, &entry.proofs);
                if entry.is_pinned {
                    index.pin(&manifest_digest, &entry.references);
                }
                if entry.is_peer_tag {
                    // A reference with `@` is a digest, and not a tag.
                    let tags = entry.references.iter().filter(|name| !name.contains('@'));
                    index.peer_tags.extend(tags.cloned());
                }
                if let Some(references) = shared_references {
                    index.share(&manifest_digest, &references);
                }
            })?;
            // Reload the index, which clears the old references from the cache that `image` uses.
            store.index()?;
            store.image(&manifest_digest)
        })
        .await
    }
}

impl StoreState {
    /// Whether the layer is present, either staged or under its final name.
    pub(crate) fn has_layer(&self, diff_id: &str) -> Result<bool, StoreError> {
        let path = self.layer_path(diff_id)?;
        // Check the staged name first, since another process may rename it between the two checks.
        Ok(staged(&path).exists() || path.exists())
    }

    /// Whether the store already has this image without access restrictions, in the repository of
    /// the first of `references`. Image IDs (configuration digests) are compared instead of
    /// manifests, because `docker save` gives an image a different manifest than its registry does.
    fn is_usable_by_all_pods(
        &self,
        manifest_digest: &str,
        references: &[String],
    ) -> Result<bool, StoreError> {
        let image_id = |manifest_digest: &str| {
            let (document, _) = self.documents(manifest_digest).ok()?;
            Some(document.config?.digest)
        };
        let wanted = image_id(manifest_digest);
        let index = self.index()?;
        let Some(reference) = references.first() else {
            return Ok(false);
        };
        let mut unrestricted = index.open_manifests(reference);
        Ok(wanted.is_some() && unrestricted.any(|other| image_id(other) == wanted))
    }

    /// Creates a temporary directory for unpacking, and returns a guard that removes it and the
    /// path of its subdirectory `root`. The directory's name ends with `digest`, so that a lease on
    /// the digest covers it.
    fn scratch(&self, digest: &str) -> io::Result<(Scratch, PathBuf)> {
        let suffix = format!("-{}", digest.trim_start_matches("sha256:"));
        let work = tempfile::Builder::new()
            .prefix(".unpack-")
            .suffix(&suffix)
            .tempdir_in(self.layers_directory())?;
        let work = Scratch(work.keep());
        let root = work.0.join("root");
        fs::create_dir(&root)?;
        Ok((work, root))
    }

    /// Gives the image's staged layers their final names, and builds an extra top layer if needed.
    ///
    /// A tar may list `tmp/file` but not `tmp/`. That layer's `tmp/` then gets default attributes,
    /// which hide the mode and owner of `tmp/` in a lower layer. The extra layer restores them.
    fn publish_layers(&self, manifest_digest: &str, caller: &Weak<()>) -> Result<(), StoreError> {
        let (_, config) = self.documents(manifest_digest)?;
        let layers = config
            .rootfs
            .diff_ids
            .iter()
            .map(|diff_id| self.layer_path(diff_id));
        let layers: Vec<PathBuf> = layers.collect::<Result<_, _>>()?;
        let extra_layer = self.layer_path(manifest_digest)?;
        let sync = || io::Result::Ok(rustix::fs::syncfs(File::open(self.layers_directory())?)?);
        let publish = || {
            // A layer's files must be on disk before the layer gets its final name.
            if !layers.iter().all(|layer| layer.exists()) {
                sync()?;
            }
            for layer in &layers {
                rename_layer(&staged(layer), layer)?;
            }
            let (_work, root) = self.scratch(manifest_digest)?;
            if !extra_layer.exists() {
                // `restore` builds the extra layer in `root`.
                let is_needed = implied::restore(&layers, &root, || check_caller(caller))?;
                if is_needed {
                    sync()?;
                    rename_layer(&root, &extra_layer)?;
                }
            }
            // Flush the renames, so that they reach the disk before the updated index does.
            File::open(self.layers_directory())?.sync_all()
        };
        publish().map_err(|source| StoreError::Io {
            operation: "add layers to",
            path: self.layers_directory(),
            source,
        })
    }
}

/// Fails if the future that started this blocking work has been dropped.
fn check_caller(caller: &Weak<()>) -> io::Result<()> {
    if caller.strong_count() == 0 {
        return Err(io::Error::other("cancelled"));
    }
    Ok(())
}

fn staged(layer: &Path) -> PathBuf {
    let name = layer.file_name().unwrap_or_default().to_string_lossy();
    layer.with_file_name(format!("{}{name}", *STAGED_PREFIX))
}

/// Renames a layer, unless `to` exists. In that case another pull was faster, and containers may be
/// using its directory.
fn rename_layer(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        return Ok(());
    }
    match caravel_host::files::rename(from, to) {
        Err(_) if to.exists() => Ok(()),
        result => result,
    }
}

struct UnpackJob {
    store: ImageStore,
    file: PathBuf,
    blob: String,
    diff_id: String,
    /// Has no strong reference left once the future that started the job is dropped.
    caller: Weak<()>,
    _lease: Lease,
}

impl UnpackJob {
    /// Unpacks the layer into a temporary directory, verifies its diff ID, saves its tar-split
    /// record if one is needed, and stages the layer. The bytes pass through these readers:
    ///
    /// ```text
    /// file -> decompression -> GuardedReader -> Hashing -> Tee (only for a record) -> unpacker
    /// ```
    fn run(&self, window: Window) -> Result<(), StoreError> {
        let store = &self.store.inner;
        let record = store.tar_split_path(&self.diff_id)?;
        let needs_record = store.is_sharing() && !record.exists();
        if store.has_layer(&self.diff_id)? && !needs_record {
            return Ok(());
        }
        let failed = |source| StoreError::Io {
            operation: "unpack",
            path: self.file.clone(),
            source,
        };
        let (work, root) = store.scratch(&self.diff_id).map_err(failed)?;
        let content = self.content(window, &root).map_err(failed)?;
        let mut tar = BufReader::with_capacity(BUFFER_BYTES, Hashing::new(content));
        // The splitter writes the record to `draft`. It gets the tar's bytes from `Tee`, and learns
        // from the unpacker's events which of those bytes are the content of a file.
        let draft = work.0.join("tar-split");
        let splitter = needs_record.then(|| RefCell::new(Splitter::create(&draft)));
        let limits = store.settings.limits;
        let unpacked = match &splitter {
            None => layer::unpack(&mut tar, &root, limits),
            Some(splitter) => {
                let input = &mut tar;
                let observe = |event: layer::Event<'_>| splitter.borrow_mut().observe(event);
                layer::unpack_observed(Tee { input, splitter }, &root, limits, Some(&observe))
            }
        };
        unpacked.map_err(|source| StoreError::Layer {
            digest: self.blob.clone(),
            source,
        })?;
        let actual = tar.into_inner().digest();
        if actual != self.diff_id {
            return Err(StoreError::WrongDiff {
                digest: self.blob.clone(),
                expected: self.diff_id.clone(),
                actual,
            });
        }
        // A layer without a record is still usable on this node, so a failure is only logged.
        if let Some(splitter) = splitter {
            let save = || {
                self.finish_record(splitter.into_inner(), &draft, window, &root)?;
                fs::create_dir_all(store.tar_split_directory())?;
                caravel_host::files::rename(&draft, &record)
            };
            if let Err(error) = save() {
                tracing::warn!(layer = self.diff_id, %error, "layer cannot be sent to peers");
            }
            // If the layer is already present, it was unpacked again only to write its record.
            if store.has_layer(&self.diff_id)? {
                return Ok(());
            }
        }
        rename_layer(&root, &staged(&store.layer_path(&self.diff_id)?)).map_err(failed)
    }

    fn content<'a>(&'a self, window: Window, root: &'a Path) -> io::Result<impl Read + 'a> {
        Ok(GuardedReader {
            content: decompressed(File::open(&self.file)?, window)?,
            root,
            caller: &self.caller,
            unchecked_bytes: SPACE_CHECK_BYTES,
        })
    }

    /// Completes the tar-split record. The record normally refers to the unpacked files for their
    /// content. If a later tar entry has overwritten one of those files, the record is rewritten to
    /// hold the whole tar.
    fn finish_record(
        &self,
        splitter: Splitter,
        draft: &Path,
        window: Window,
        root: &Path,
    ) -> io::Result<()> {
        if !splitter.has_lost_content() {
            return splitter.finish();
        }
        drop(splitter);
        // This splitter gets no events, so it records every byte of the tar.
        let splitter = RefCell::new(Splitter::create(draft));
        let mut tar = Tee {
            input: BufReader::with_capacity(BUFFER_BYTES, self.content(window, root)?),
            splitter: &splitter,
        };
        io::copy(&mut tar, &mut io::sink())?;
        splitter.into_inner().finish()
    }
}

/// A reader that fails when the unpacking is cancelled or the disk is nearly full.
struct GuardedReader<'a, R> {
    content: R,
    root: &'a Path,
    caller: &'a Weak<()>,
    /// The bytes that were read since the last check of the free disk space.
    unchecked_bytes: usize,
}

impl<R: Read> Read for GuardedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_caller(self.caller)?;
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            self.unchecked_bytes = 0;
            crate::store::space::ensure_free(File::open(self.root)?)?;
        }
        let read = self.content.read(buffer)?;
        self.unchecked_bytes += read;
        Ok(read)
    }
}
