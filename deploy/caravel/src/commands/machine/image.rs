//! `caravel image`: manages this node's image store, even while the node daemon is running.

use anyhow::Context;

use crate::cli::{ImageCommand, ImageStoreArgs, Output};
use caravel_images::{Image, ImageStore, Keyring, Reference, Registries};

pub async fn run(command: ImageCommand) -> anyhow::Result<()> {
    match command {
        ImageCommand::Import {
            store,
            unpinned,
            files,
        } => {
            let store = open(&store)?;
            for file in files {
                let images = if unpinned {
                    store.import_unpinned(&file).await?
                } else {
                    store.import(&file).await?
                };
                for image in images {
                    if image.references.is_empty() {
                        println!("{}", image.id);
                    }
                    // The image may already have other names in the store. All of them are printed.
                    for name in &image.references {
                        println!("{name}");
                    }
                }
            }
            collect_leftovers(&store);
        }
        ImageCommand::List { store, output } => list(&open(&store)?, output)?,
        ImageCommand::Pull { store, reference } => {
            let store = open(&store)?;
            let pulled = pull(&store, &reference).await;
            collect_leftovers(&store);
            let image = pulled.with_context(|| format!("pull {reference}"))?;
            println!("{}", image.id);
        }
        ImageCommand::Remove { store, reference } => {
            anyhow::ensure!(
                open(&store)?.remove(&reference)?,
                "there is no image {reference:?} on this node"
            );
        }
    }
    Ok(())
}

/// Pulls with the node's own credentials, so that every pod may use the image.
async fn pull(store: &ImageStore, reference: &str) -> anyhow::Result<Image> {
    let name = Reference::parse(reference)?;
    let settings = store.settings();
    let mut credentials = Keyring::of_node(&settings.docker_configs).lookup(&name);
    for provider in settings.providers.matching(&name) {
        match provider.credentials(&name, None).await {
            Ok(provided) => credentials.extend(provided),
            Err(error) => eprintln!("warning: credential provider {}: {error}", provider.name()),
        }
    }
    Ok(store.pull(reference, &credentials).await?)
}

fn collect_leftovers(store: &ImageStore) {
    if let Err(error) = store.collect_leftovers() {
        eprintln!("warning: leftovers of earlier pulls not collected: {error}");
    }
}

fn open(args: &ImageStoreArgs) -> anyhow::Result<ImageStore> {
    let registries = Registries::load(&args.registries)?;
    Ok(ImageStore::of_node(
        &args.node_data_dir,
        registries,
        args.images.settings()?,
    )?)
}

fn list(store: &ImageStore, output: Output) -> anyhow::Result<()> {
    let images = store.list()?;
    if output == Output::Json {
        let rows: Vec<_> = images
            .iter()
            .map(|i| serde_json::json!({ "id": i.id, "references": i.references, "size": i.size }))
            .collect();
        println!("{}", serde_json::to_string(&rows)?);
        return Ok(());
    }
    println!("{:<22} {:>9}  REFERENCES", "ID", "SIZE");
    for image in images {
        let id: String = image.id.chars().take(19).collect();
        #[allow(clippy::cast_precision_loss)]
        let size = image.size as f64 / 1e6;
        println!("{id:<22} {size:>6.1} MB  {}", image.references.join(", "));
    }
    Ok(())
}
