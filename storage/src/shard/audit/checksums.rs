//! Reads all files of a snapshot back from disk and verifies their checksums. With weeks of history
//! that takes minutes, during which a busy shard writes many more snapshots. The files are not held
//! for so long, because the disk may need their space.

use std::collections::BTreeSet;

use tallymesh_protocol::query::audit::{Difference, Layer};
use tallymesh_protocol::time::rfc3339;

use super::{CopyAudit, FILES_ADVICE, HISTORY_ADVICE, ROWS_ADVICE, Unknown};
use crate::files::{ImmutableFiles, ShardFiles};
use crate::journeys::{JourneysManifest, RowsGap};
use crate::shard::snapshot::manifest::Manifest;

/// Adds the results for the files of `manifest` to `found`. A file that a later snapshot has
/// deleted is neither a difference nor counted as read.
///
/// # Errors
/// See [`Unknown`].
pub(super) fn verify(
    files: &ShardFiles,
    manifest: &Manifest,
    found: &mut CopyAudit,
    should_stop: &dyn Fn() -> bool,
) -> Result<(), Unknown> {
    // The state can be loaded without these files.
    let history = manifest.windows.history.contents();
    let history: BTreeSet<&str> =
        history.chain(manifest.raw.files()).map(|file| file.name.as_str()).collect();
    let rows = manifest.journeys.iter().flat_map(JourneysManifest::files_of_rows);
    let rows: BTreeSet<&str> = rows.map(|file| file.name.as_str()).collect();
    let (mut items, mut bytes, mut failed) = (0, 0, Vec::new());
    for file in manifest.files() {
        if should_stop() {
            return Err(Unknown::Cancelled);
        }
        match files.read(file) {
            Ok(_) if history.contains(file.name.as_str()) => {}
            Ok(_) => (items, bytes) = (items + 1, bytes + file.bytes),
            Err(error) if error.obstacle().is_some() => return Err(error.into()),
            Err(error) => failed.push((file.name.as_str(), error)),
        }
    }
    if let Some(layer) = found.layers.iter_mut().find(|layer| layer.layer == Layer::Snapshot) {
        layer.items += items;
        layer.bytes += bytes;
    }
    for RowsGap { from_ms, to_ms, .. } in manifest.journeys.iter().flat_map(JourneysManifest::gaps)
    {
        let (from, to) = (rfc3339(from_ms), rfc3339(to_ms));
        let what = format!("some journey rows between {from} and {to} are lost");
        found.differences.push(Difference::of_all(Layer::Warm, what, ROWS_ADVICE));
    }
    if failed.is_empty() {
        return Ok(());
    }
    // A file is deleted only after the manifest without it is durable.
    let needed = needed_now(files)?;
    for (name, error) in failed.into_iter().filter(|(name, _)| needed.contains(*name)) {
        let (layer, advice) = if history.contains(name) {
            (Layer::Warm, HISTORY_ADVICE)
        } else if rows.contains(name) {
            (Layer::Warm, ROWS_ADVICE)
        } else {
            (Layer::Snapshot, FILES_ADVICE)
        };
        found.differences.push(Difference::of_all(layer, error.to_string(), advice));
    }
    Ok(())
}

/// Names of the files of the newest snapshot. They are taken from the disk, because the replica may
/// have been closed, and removed or rebuilt, since the audit began.
fn needed_now(files: &ShardFiles) -> Result<BTreeSet<String>, Unknown> {
    let held = files.hold()?.ok_or(Unknown::Stopped)?;
    let (manifest, _) = Manifest::read(files, held.manifest())?;
    Ok(manifest.live())
}
