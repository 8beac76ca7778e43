//! Saves the results of the last audit, and where the next one begins, to `audit.json` in the data
//! directory. No data depends on them, so a file that cannot be read is ignored.

use std::path::Path;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::audit::NodeAudit;
use tallymesh_storage::disk::{Disk, replace_file};

const NAME: &str = "audit.json";
const VERSION: u32 = 1;
/// Upper limit for reading, in bytes. Real files are far smaller.
const BYTES_MAX: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct SavedAudit {
    format_version: u32,
    audit: NodeAudit,
    #[serde(default)]
    first_shard: u16,
}

/// Returns the last audit, and the shard with which the next one begins.
pub fn read(disk: &dyn Disk, dir: &Path) -> Option<(NodeAudit, ShardId)> {
    let path = dir.join(NAME);
    if !disk.exists(&path) {
        return None;
    }
    let read = || {
        if disk.len(&path).map_err(|e| e.to_string())? > BYTES_MAX {
            return Err(format!("it has more than {BYTES_MAX} bytes"));
        }
        let bytes = disk.read(&path).map_err(|e| e.to_string())?;
        let kept: SavedAudit = serde_json::from_slice(&bytes).map_err(|e| e.to_string())?;
        if kept.format_version == VERSION {
            Ok((kept.audit, ShardId(kept.first_shard)))
        } else {
            Err(format!("its format is {}, not {VERSION}", kept.format_version))
        }
    };
    read()
        .inspect_err(|why| {
            tracing::warn!(
                path = %path.display(),
                error = %why,
                "cannot read the result of the last audit"
            )
        })
        .ok()
}

pub fn write(disk: &dyn Disk, dir: &Path, audit: NodeAudit, first: ShardId) {
    let saved = SavedAudit { format_version: VERSION, audit, first_shard: first.0 };
    let json = serde_json::to_vec(&saved);
    let written = json
        .map_err(std::io::Error::other)
        .and_then(|json| replace_file(disk, &dir.join(NAME), &json));
    if let Err(error) = written {
        tracing::warn!(%error, "cannot save the result of this audit; a restart will lose it");
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::query::audit::{Difference, Layer, LayerAudit};
    use tallymesh_storage::disk::SimDisk;

    use super::*;

    #[test]
    fn a_saved_audit_can_be_read_and_a_damaged_one_is_ignored() {
        let (disk, dir) = (SimDisk::new(), Path::new("/data"));
        disk.create_dir_all(dir).expect("a directory");
        assert_eq!(read(&disk, dir), None);
        let mut audit = NodeAudit {
            layers: vec![LayerAudit::compared(Layer::Warm, 1, 2, Some(3), None)],
            ..NodeAudit::default()
        };
        audit.differences.push(Difference::of_all(Layer::Cold, "gone", "look"));
        for run in [7, 8] {
            audit.run = run;
            write(&disk, dir, audit.clone(), ShardId(3));
            assert_eq!(read(&disk, dir), Some((audit.clone(), ShardId(3))));
        }
        let older = serde_json::json!({"format_version": 1, "audit": audit}).to_string();
        replace_file(&disk, &dir.join(NAME), older.as_bytes()).expect("written");
        assert_eq!(read(&disk, dir), Some((audit, ShardId(0))));
        replace_file(&disk, &dir.join(NAME), br#"{"format_version":1,"audit":{}}"#)
            .expect("written");
        assert_eq!(read(&disk, dir), None);
    }
}
