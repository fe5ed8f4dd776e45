//! Turns verified blobs into layer directories, and those into an image of the store. See docs/adr/032-*.
//!
//! A layer is first staged under a name that holds the boot's ID. One `syncfs` for the whole image precedes the final names, so a
//! layer under its final name is complete also after a power cut, and a staged one outlives a killed process.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, Weak};

use caravel_host::spawn_blocking;

use crate::blobs::Hashing;
use crate::compression::{BUFFER, Window, decompressed, needs_larger_window};
use crate::image::Image;
use crate::layer::{self, LayerError};
use crate::lease::Lease;
use crate::manifest::Descriptor;
use crate::mutex::lock;
use crate::scratch::Scratch;
use crate::store::{ImageStore, Inner, StoreError};
use crate::tar_split::{Splitter, Tee};

/// Layers of one image that are downloaded or unpacked at a time.
pub(crate) const PARALLEL_LAYERS: usize = 4;
/// Bytes of a layer between two checks of the free space.
const CHECK_SPACE: usize = 1 << 20;

pub(crate) static STAGED: LazyLock<String> = LazyLock::new(|| {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| {
        caravel_host::clock::machine_now()
            .as_nanosecond()
            .to_string()
    });
    format!(".staged-{}-", boot.trim())
});

/// Only one layer at a time may take up to 512 MiB.
static LARGEST_WINDOW: Mutex<()> = Mutex::new(());

/// What an image is added under.
pub(crate) struct Names {
    pub references: Vec<String>,
    /// Of the credentials that pulled it; none if any pod may use it.
    pub proofs: Vec<String>,
    /// Whether a reference that the store has already is moved to it.
    pub moves_existing: bool,
    /// Whether any node may have it: no credential was needed to get it.
    pub is_shared: bool,
    /// Whether its tag has only a peer's word.
    pub is_peer_tag: bool,
}

impl ImageStore {
    /// The distinct layers of a stored manifest with their diff IDs, largest first, which shortens the tail of parallel work.
    pub(crate) async fn layers_of(
        &self,
        manifest: &str,
    ) -> Result<Vec<(Descriptor, String)>, StoreError> {
        let store = self.clone();
        let manifest = manifest.to_owned();
        let (document, config) = spawn_blocking(move || store.inner.documents(&manifest)).await?;
        let mut layers = document.layers(&config).unwrap_or_default();
        let mut seen = std::collections::BTreeSet::new();
        layers.retain(|(_, diff)| seen.insert(*diff));
        layers.sort_by_key(|(blob, _)| std::cmp::Reverse(blob.size));
        Ok(layers
            .into_iter()
            .map(|(blob, diff)| (blob.clone(), diff.to_owned()))
            .collect())
    }

    /// Stages the layer `diff` from `file`, which has the digest `blob`. The work stops when the future is dropped.
    pub(crate) async fn unpack(
        &self,
        file: PathBuf,
        blob: String,
        diff: String,
        lease: &Lease,
    ) -> Result<(), StoreError> {
        let permit = self.inner.unpacks.acquire(&self.namespace).await;
        let caller = Arc::new(());
        let job = Job {
            store: self.clone(),
            file,
            blob,
            diff,
            caller: Arc::downgrade(&caller),
            _lease: lease.clone(),
        };
        spawn_blocking(move || {
            let _permit = permit;
            match job.run(Window::Usual) {
                Err(StoreError::Layer {
                    source: LayerError::Read(source) | LayerError::Create { source, .. },
                    ..
                }) if needs_larger_window(&source) => {
                    let _alone = lock(&LARGEST_WINDOW);
                    job.run(Window::Largest)
                }
                result => result,
            }
        })
        .await
    }

    /// Makes the image of `manifest`, whose layers are all staged or present, usable under `names`. The work stops when the
    /// future is dropped.
    pub(crate) async fn commit(
        &self,
        manifest: String,
        mut names: Names,
        lease: &Lease,
    ) -> Result<Image, StoreError> {
        let store = self.clone();
        let lease = lease.clone();
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        spawn_blocking(move || {
            let _lease = lease;
            let store = &store.inner;
            if !store
                .index()?
                .references
                .values()
                .any(|known| *known == manifest)
            {
                store.publish_layers(&manifest, &caller)?;
            }
            if !names.proofs.is_empty() && store.is_open(&manifest, &names.references)? {
                names.proofs.clear();
            }
            let is_shared = names.is_shared && store.is_sharing();
            let shared = is_shared.then(|| names.references.clone());
            store.change(|index| {
                if !names.moves_existing {
                    names
                        .references
                        .retain(|name| !index.references.contains_key(name));
                }
                index.add(&manifest, &names.references, &names.proofs);
                if names.is_peer_tag {
                    let tags = names.references.iter().filter(|name| !name.contains('@'));
                    index.peer_tags.extend(tags.cloned());
                }
                if let Some(references) = shared {
                    index.share(&manifest, &references);
                }
            })?;
            store.index()?;
            store.image(&manifest)
        })
        .await
    }
}

impl Inner {
    /// Staged or final.
    pub(crate) fn has_layer(&self, diff: &str) -> Result<bool, StoreError> {
        let path = self.layer(diff)?;
        // In this order, since another process may rename it in between.
        Ok(staged(&path).exists() || path.exists())
    }

    /// Whether the repository of `references` has this image open under any manifest: `docker save` loses the registry's.
    fn is_open(&self, manifest: &str, references: &[String]) -> Result<bool, StoreError> {
        let id = |manifest: &str| Some(self.documents(manifest).ok()?.0.config?.digest);
        let wanted = id(manifest);
        let index = self.index()?;
        let mut open = references
            .iter()
            .take(1)
            .flat_map(|name| index.open_manifests(name));
        Ok(wanted.is_some() && open.any(|other| id(other) == wanted))
    }

    /// Its name ends with `digest`, so a lease on that covers it.
    fn scratch(&self, digest: &str) -> io::Result<(Scratch, PathBuf)> {
        let suffix = format!("-{}", digest.trim_start_matches("sha256:"));
        let work = tempfile::Builder::new()
            .prefix(".unpack-")
            .suffix(&suffix)
            .tempdir_in(self.layers())?;
        let work = Scratch(work.keep());
        let root = work.0.join("root");
        fs::create_dir(&root)?;
        Ok((work, root))
    }

    fn publish_layers(&self, manifest: &str, caller: &Weak<()>) -> Result<(), StoreError> {
        let (_, config) = self.documents(manifest)?;
        let layers = config.rootfs.diff_ids.iter().map(|diff| self.layer(diff));
        let layers: Vec<PathBuf> = layers.collect::<Result<_, _>>()?;
        let top = self.layer(manifest)?;
        let sync = || io::Result::Ok(rustix::fs::syncfs(File::open(self.layers())?)?);
        let publish = || {
            if !layers.iter().all(|layer| layer.exists()) {
                sync()?;
            }
            for layer in &layers {
                rename(&staged(layer), layer)?;
            }
            let (_work, root) = self.scratch(manifest)?;
            if !top.exists() && crate::implied::restore(&layers, &root, || check_caller(caller))? {
                sync()?;
                rename(&root, &top)?;
            }
            // The index must not reach the disk before these names.
            File::open(self.layers())?.sync_all()
        };
        publish().map_err(|source| StoreError::Io {
            operation: "add layers to",
            path: self.layers(),
            source,
        })
    }
}

fn check_caller(caller: &Weak<()>) -> io::Result<()> {
    if caller.strong_count() == 0 {
        return Err(io::Error::other("cancelled"));
    }
    Ok(())
}

fn staged(layer: &Path) -> PathBuf {
    let name = layer.file_name().unwrap_or_default().to_string_lossy();
    layer.with_file_name(format!("{}{name}", *STAGED))
}

/// Does nothing if `to` exists: another pull was faster, and containers may be using its directory.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        return Ok(());
    }
    caravel_host::files::rename(from, to)
        .or_else(|error| if to.exists() { Ok(()) } else { Err(error) })
}

struct Job {
    store: ImageStore,
    file: PathBuf,
    blob: String,
    diff: String,
    caller: Weak<()>,
    _lease: Lease,
}

impl Job {
    fn run(&self, window: Window) -> Result<(), StoreError> {
        let store = &self.store.inner;
        let record = store.tar_split(&self.diff)?;
        let needs_record = store.is_sharing() && !record.exists();
        if store.has_layer(&self.diff)? && !needs_record {
            return Ok(());
        }
        let failed = |source| StoreError::Io {
            operation: "unpack",
            path: self.file.clone(),
            source,
        };
        let (work, root) = store.scratch(&self.diff).map_err(failed)?;
        let content = self.content(window, &root).map_err(failed)?;
        let mut tar = BufReader::with_capacity(BUFFER, Hashing::new(content));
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
        if actual != self.diff {
            return Err(StoreError::WrongDiff {
                digest: self.blob.clone(),
                expected: self.diff.clone(),
                actual,
            });
        }
        if let Some(splitter) = splitter {
            let save = || {
                self.finish(splitter.into_inner(), &draft, window, &root)?;
                fs::create_dir_all(store.tar_splits())?;
                caravel_host::files::rename(&draft, &record)
            };
            if let Err(error) = save() {
                tracing::warn!(layer = self.diff, %error, "layer cannot be sent to peers");
            }
            // It was unpacked only for its record.
            if store.has_layer(&self.diff)? {
                return Ok(());
            }
        }
        rename(&root, &staged(&store.layer(&self.diff)?)).map_err(failed)
    }

    fn content<'a>(&'a self, window: Window, root: &'a Path) -> io::Result<impl Read + 'a> {
        Ok(Guarded {
            content: decompressed(File::open(&self.file)?, window)?,
            root,
            caller: &self.caller,
            unchecked: CHECK_SPACE,
        })
    }

    /// The rare layer that replaces its own files gets a record with its whole content.
    fn finish(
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
        let splitter = RefCell::new(Splitter::create(draft));
        let mut tar = Tee {
            input: BufReader::with_capacity(BUFFER, self.content(window, root)?),
            splitter: &splitter,
        };
        io::copy(&mut tar, &mut io::sink())?;
        splitter.into_inner().finish()
    }
}

/// Fails when nobody waits for the layer any more, or before it fills the disk.
struct Guarded<'a, R> {
    content: R,
    root: &'a Path,
    caller: &'a Weak<()>,
    unchecked: usize,
}

impl<R: Read> Read for Guarded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_caller(self.caller)?;
        if self.unchecked >= CHECK_SPACE {
            self.unchecked = 0;
            crate::space::check(File::open(self.root)?)?;
        }
        let read = self.content.read(buffer)?;
        self.unchecked += read;
        Ok(read)
    }
}
