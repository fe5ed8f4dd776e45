//! Stores the node's private WireGuard key, and the *holder* of each node IP: the node that has
//! proved that it owns the IP, by answering a WireGuard ping at that IP (ADR 66).

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use caravel_network::encryption::Holders;
use caravel_node_state::record;
use caravel_wireguard::{PrivateKey, PublicKey};

use crate::settings::WIREGUARD_KEY_FILE;

/// The file of the holders. Traffic to their IPs must stay encrypted after a reboot, even if
/// WireGuard's port is then blocked.
const HOLDERS_FILE: &str = "addresses.json";

/// Returns the node's public key. A new key is generated if the stored one is missing, damaged, or
/// used by another node, as on a cloned disk. The other nodes learn the public key from the Node
/// object.
pub(super) fn load_or_create_key(
    directory: &Path,
    is_taken: impl Fn(PublicKey) -> bool,
) -> io::Result<PublicKey> {
    let file = directory.join(WIREGUARD_KEY_FILE);
    let stored = match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let stored = String::from_utf8_lossy(&stored).parse::<PrivateKey>().ok();
    if let Some(key) = stored.map(|key| key.public()).filter(|key| !is_taken(*key)) {
        return Ok(key);
    }
    let key = PrivateKey::generate();
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    caravel_host::files::replace(file, format!("{}\n", key.to_base64()), 0o600)?;
    // Flush the parent too: `directory` may be new, and it must survive a power failure, because
    // the node keeps encryption on while that directory exists.
    if let Some(parent) = directory.parent() {
        std::fs::File::open(parent)?.sync_all()?;
    }
    Ok(key.public())
}

pub(super) fn load_holders(directory: &Path) -> Holders {
    let stored = std::fs::read(directory.join(HOLDERS_FILE)).unwrap_or_default();
    serde_json::from_slice(&stored).unwrap_or_default()
}

pub(super) fn save_holders(directory: &Path, holders: &Holders) -> io::Result<()> {
    record::replace(&directory.join(HOLDERS_FILE), &serde_json::to_vec(holders)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_an_earlier_release_are_read_and_an_unusable_key_is_replaced() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/wireguard");
        assert_eq!(load_holders(&fixture)[&[192, 0, 2, 2].into()], "node-2");
        let directory = tempfile::tempdir().unwrap();
        let (directory, is_never_taken) = (directory.path(), |_| false);
        std::fs::copy(
            fixture.join(WIREGUARD_KEY_FILE),
            directory.join(WIREGUARD_KEY_FILE),
        )
        .unwrap();
        let first = load_or_create_key(directory, is_never_taken).unwrap();
        // The expected value comes from `wg pubkey`.
        assert_eq!(
            String::from(first),
            "9ut+DbvbRu7mPCFlEtZtswJx0Snw+QkKnUYhA7sLhQ0="
        );
        let second = load_or_create_key(directory, |key| key == first).unwrap();
        std::fs::write(directory.join(WIREGUARD_KEY_FILE), b"\xff").unwrap();
        let third = load_or_create_key(directory, is_never_taken).unwrap();
        assert!(second != first && third != second);
        assert_eq!(
            load_or_create_key(directory, is_never_taken).unwrap(),
            third
        );
    }
}
