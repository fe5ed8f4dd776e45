//! Parses the output of `restic check` into kinds of damage, and chooses the repair.
//!
//! A snapshot refers to *blobs*. The repository holds them in files called *packs*, and the *index*
//! says which pack has which blob. A backup uploads only the blobs that the index lacks. So once a
//! lost pack is removed from the index, a backup that reads every file uploads the lost blobs
//! again. That also repairs the earlier backups that contain the same files.
//!
//! `restic check` has the same exit code for damage and for a failed request, so only the lines
//! that are recognized here count as damage.

use std::collections::BTreeSet;

/// One repair names at most this many packs, because restic copies the named packs to the node's
/// disk.
const MAX_PACKS: usize = 64;
/// The first restic version whose `repair packs` is stable. Earlier versions can only delete a
/// whole pack, including its intact blobs.
const FIRST_SALVAGING_VERSION: (u32, u32) = (0, 17);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Damage {
    /// The index lists a pack that is missing or empty.
    pub has_lost_packs: bool,
    has_corrupt_index: bool,
    /// The packs whose size is wrong, or whose hash does not match their name. Some of their blobs
    /// may be intact.
    corrupt_packs: BTreeSet<String>,
    /// A snapshot is corrupt, or needs a blob that the index lacks.
    pub has_incomplete_snapshots: bool,
    /// Some packs are not in the index. An interrupted backup causes that, and so does a lost index
    /// file.
    has_unindexed_packs: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Repair<'a> {
    /// No repair is needed or useful, because the index lists only intact packs.
    None,
    /// Run restic with these arguments.
    Run(Vec<&'a str>),
    /// This version of restic cannot repair these corrupt packs.
    Impossible(Vec<&'a str>),
}

impl Damage {
    /// Records the damage that one line of output reports. Patterns are anchored where possible,
    /// because some lines contain the names of a tenant's files, which could imitate a message.
    ///
    /// The five branches below match these lines, in this order:
    ///
    /// ```text
    /// lost pack        pack ab: does not exist
    /// corrupt pack     pack cd: unexpected file size: got 1, expected 2
    /// corrupt file     error: error loading index 1: load <index/1>: invalid data returned
    /// missing blob       tree 12: file "a" blob 34 not found in index
    /// unindexed packs  2 additional files were found in the repo, ...
    /// ```
    pub fn read(&mut self, line: &str) {
        // Each of these three parts is empty if the line does not have it.
        let pack = line.strip_prefix("pack ").unwrap_or_default();
        let error = line.strip_prefix("error: ").unwrap_or_default();
        let (_, problem) = pack.split_once(": ").unwrap_or_default();
        let is_corrupt =
            pack.contains("unexpected pack id") || problem.starts_with("unexpected file size");
        // If the line reports a corrupt pack, this is the text that starts with the pack's ID.
        let corrupt_pack = if is_corrupt {
            Some(pack)
        } else {
            line.strip_prefix("Pack ID does not match, want ")
        };
        if problem.starts_with("does not exist")
            || problem.starts_with("unexpected file size: got 0,")
        {
            self.has_lost_packs = true;
        } else if let Some(rest) = corrupt_pack {
            let id = rest.chars().take_while(char::is_ascii_hexdigit);
            if self.corrupt_packs.len() < MAX_PACKS {
                self.corrupt_packs.insert(id.collect());
            }
        } else if error.contains("invalid data returned") {
            self.has_corrupt_index |= error.contains("<index/");
            self.has_incomplete_snapshots |= error.contains("<snapshot/");
        } else if line.starts_with("  ") {
            self.has_incomplete_snapshots |= lacks_blob(line);
        } else {
            self.has_unindexed_packs |= line.contains("additional files were found in the repo");
        }
    }

    /// Whether any damage was found that explains a failed check.
    pub fn is_found(&self) -> bool {
        self.has_lost_packs
            || self.has_corrupt_index
            || self.has_incomplete_snapshots
            || !self.corrupt_packs.is_empty()
    }

    /// Chooses the next repair. `was_repaired` is whether a repair has already run before this
    /// check.
    pub fn repair(&self, version: (u32, u32), was_repaired: bool) -> Repair<'_> {
        let corrupt_packs = Vec::from_iter(self.corrupt_packs.iter().map(String::as_str));
        // Missing blobs together with unindexed packs suggest a lost index file. But an interrupted
        // backup also leaves such packs, so the index is rebuilt only if no repair has run yet.
        let may_lack_index = self.has_incomplete_snapshots && self.has_unindexed_packs;
        if self.has_corrupt_index {
            // restic's local cache may have an intact copy of the index, which would hide the
            // damage.
            Repair::Run(vec!["rebuild-index", "--no-cache"])
        } else if !corrupt_packs.is_empty() {
            // Repair the packs first. Rebuilding the index would drop a truncated pack, including
            // its intact blobs.
            if version < FIRST_SALVAGING_VERSION {
                return Repair::Impossible(corrupt_packs);
            }
            Repair::Run([vec!["repair", "packs"], corrupt_packs].concat())
        } else if self.has_lost_packs || (may_lack_index && !was_repaired) {
            // Keep the cache here. restic drops any index file that it fails to download, and with
            // the cache it seldom has to download one.
            Repair::Run(vec!["rebuild-index"])
        } else {
            Repair::None
        }
    }
}

/// Whether this line of `repair packs` reports dropping a blob that may be intact. restic treats a
/// failed download like a corrupt blob.
pub(crate) fn drops_unread_blob(line: &str) -> bool {
    line.starts_with("failed to load blob") && !line.contains("ciphertext verification failed")
}

/// Whether restic says that the index lacks a blob, as in `id 12 not found in repository`. A
/// message such as `host not found` does not count.
pub(crate) fn lacks_blob(message: &str) -> bool {
    let is_about_blob = |part: &str| {
        let mut words = part.split_whitespace().rev();
        // Skip the ID, and look for "blob" or "id" before it.
        words.next().is_some() && words.any(|word| matches!(word, "blob" | "id"))
    };
    message
        .split_once(" not found")
        .is_some_and(|(before, _)| is_about_blob(before))
        || message.trim_end().ends_with("not found in index")
}

/// Whether the message of a failed restore shows that the backup is damaged, and not merely that a
/// request to the storage backend failed.
pub(crate) fn shows_damage(message: &str) -> bool {
    let is_lost = ["no such file or directory", "key does not exist"]
        .iter()
        .any(|cause| message.contains(cause));
    let is_corrupt = [
        "ciphertext verification failed",
        "invalid data returned",
        "Unexpected content in",
        "Unknown blob",
        "file is too short",
    ];
    is_lost || lacks_blob(message) || is_corrupt.iter().any(|sign| message.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: (u32, u32) = (0, 14);
    const NEW: (u32, u32) = (0, 18);

    fn damage(output: &str) -> Damage {
        let mut damage = Damage::default();
        output.lines().for_each(|line| damage.read(line));
        damage
    }

    #[test]
    fn each_kind_of_damage_has_its_repair() {
        let run = |args: &'static str| Repair::Run(args.split(' ').collect());
        let missing_blob = "  tree 12: file \"a\" blob 34 not found in index";
        let unindexed =
            "2 additional files were found in the repo, which likely contain duplicate data.";
        let truncated = "pack ab: does not exist\npack cd: unexpected file size: got 1, expected 2";
        let lost_index = format!("{unindexed}\n{missing_blob}");
        for (version, output, expected) in [
            (OLD, "pack ab: does not exist", run("rebuild-index")),
            (
                NEW,
                "pack ab: unexpected file size: got 0, expected 2",
                run("rebuild-index"),
            ),
            (NEW, truncated, run("repair packs cd")),
            (OLD, truncated, Repair::Impossible(vec!["cd"])),
            (OLD, &lost_index, run("rebuild-index")),
            // No repair helps an incomplete snapshot if the index itself is intact.
            (OLD, missing_blob, Repair::None),
            (NEW, "  id 12 not found in repository", Repair::None),
            (
                NEW,
                "error: failed to load snapshot 1: LoadRaw(<snapshot/1>): invalid data returned",
                Repair::None,
            ),
            (
                OLD,
                "error: error loading index 1: load <index/1>: invalid data returned",
                run("rebuild-index --no-cache"),
            ),
            (
                NEW,
                "pack ab contains 2 errors: [blob 1: failed unexpected pack id cd]",
                run("repair packs ab"),
            ),
            (
                OLD,
                "Pack ID does not match, want ab, got cd",
                Repair::Impossible(vec!["ab"]),
            ),
        ] {
            let damage = damage(output);
            assert!(damage.is_found(), "{output}");
            assert_eq!(damage.repair(version, false), expected, "{output}");
        }
        assert_eq!(damage(&lost_index).repair(OLD, true), Repair::None);
        assert_eq!(damage(unindexed).repair(OLD, false), Repair::None);
    }

    #[test]
    fn a_failed_request_is_not_damage() {
        for output in [
            "pack ab contains 1 errors: [partial download error: unexpected EOF]",
            "pack ab failed to download: StreamPack: Access Denied.",
            "download error: 503 Service Unavailable",
            "error: error loading index 1: Access Denied.",
            "error for tree 12:\n  ReadFull(<data/1>): connection reset by peer",
            "List(data) returned error, retrying after 1s: lookup s3.example: host not found",
            "pack ab: not referenced in any index",
        ] {
            assert_eq!(damage(output), Damage::default(), "{output}");
            assert!(!shows_damage(output), "{output}");
        }
    }

    #[test]
    fn a_repair_that_cannot_download_a_blob_is_noticed() {
        assert!(drops_unread_blob("failed to load blob 12: Access Denied."));
        assert!(!drops_unread_blob(
            "failed to load blob 12: decrypting blob <data/12> from ab failed: ciphertext verification failed"
        ));
    }

    #[test]
    fn a_file_name_that_imitates_a_message_starts_no_repair() {
        let names = "pack ab: does not exist, unexpected pack id, <index/1>: invalid data returned";
        let damage = damage(&format!(
            "  tree 12: file \"{names}\" blob 34 not found in index"
        ));
        assert_eq!(damage.repair(NEW, false), Repair::None);
    }
}
