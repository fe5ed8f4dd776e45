//! The flags for pulling and unpacking images, which the node and `caravel image` share.

use std::path::{Path, PathBuf};

use caravel_api::Quantity;
use caravel_images::{Limits, Providers, Settings};
use clap::Args;

#[derive(Args, Debug, Clone)]
pub struct ImageFlags {
    /// Pull only from the mirrors of a registry that has mirrors, never from the registry itself.
    #[arg(long, env = "CARAVEL_DISABLE_DEFAULT_REGISTRY_ENDPOINT")]
    disable_default_registry_endpoint: bool,
    /// The kubelet's CredentialProviderConfig: a file, or a directory of them.
    #[arg(
        long,
        env = "CARAVEL_IMAGE_CREDENTIAL_PROVIDER_CONFIG",
        value_name = "PATH"
    )]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider binaries.
    #[arg(
        long,
        env = "CARAVEL_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR",
        value_name = "DIR"
    )]
    image_credential_provider_bin_dir: Option<PathBuf>,
    /// Maximum size of an image layer, compressed or not.
    #[arg(
        long,
        env = "CARAVEL_IMAGE_MAX_LAYER_SIZE",
        default_value = "256Gi",
        value_name = "QUANTITY"
    )]
    image_max_layer_size: ByteCount,
    /// Maximum number of files, directories and links in one image layer.
    #[arg(long, env = "CARAVEL_IMAGE_MAX_LAYER_ENTRIES", default_value_t = Limits::default().entries, value_parser = clap::value_parser!(u64).range(1..))]
    image_max_layer_entries: u64,
}

#[derive(Debug, Clone)]
pub struct ByteCount(pub u64);

impl std::str::FromStr for ByteCount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = Quantity::parse(text)
            .ok()
            .and_then(|quantity| u64::try_from(quantity.value()).ok());
        bytes
            .filter(|bytes| *bytes > 0)
            .map(Self)
            .ok_or("expected a size such as 100Gi")
    }
}

impl ImageFlags {
    /// Reads the configuration of the credential providers.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        let providers = match (
            &self.image_credential_provider_config,
            &self.image_credential_provider_bin_dir,
        ) {
            (Some(config), Some(bin_dir)) => Providers::load(config, bin_dir)?,
            (None, None) => Providers::default(),
            _ => anyhow::bail!(
                "image-credential-provider-config and image-credential-provider-bin-dir must be set together"
            ),
        };
        Ok(Settings {
            limits: Limits {
                entries: self.image_max_layer_entries,
                bytes: self.image_max_layer_size.0,
            },
            disable_default_endpoint: self.disable_default_registry_endpoint,
            providers,
            docker_configs: docker_configs(),
        })
    }
}

/// Returns the Docker credential files that the kubelet reads, in its order.
fn docker_configs() -> Vec<PathBuf> {
    let kubelet = Path::new("/var/lib/kubelet");
    let homes: Vec<PathBuf> = std::env::var_os("HOME")
        .map(PathBuf::from)
        .into_iter()
        .chain(["/".into()])
        .collect();
    let mut files = vec![kubelet.join("config.json")];
    files.extend(homes.iter().map(|home| home.join(".docker/config.json")));
    files.push(kubelet.join(".dockercfg"));
    files.extend(homes.iter().map(|home| home.join(".dockercfg")));
    files
}
