//! The folders of the data directory in which a node deletes files that it does not know. Nothing
//! else may be kept there.

use std::path::{Path, PathBuf};

use super::backup::as_path;
use crate::faults::invalid;
use crate::{Config, ConfigError};

/// The open tables of a node without a store.
pub const TABLES: &str = "tables";
/// Cached files of a bucket.
pub const CACHE: &str = "history";
/// What does not fit in the memory of the SQL process.
pub const SPILL: &str = "sql/spill";

/// Checks that no setting points into a folder that is emptied.
pub(crate) fn check(config: &Config) -> Result<(), ConfigError> {
    let emptied =
        [TABLES, SPILL].map(|name| resolved(&Path::new(&config.node.data_dir).join(name)));
    let places = [("lake.url", &config.lake.url), ("query.named_dir", &config.query.named_dir)];
    for (key, place) in places {
        if let Some(path) = as_path(place).map(resolved)
            && let Some(folder) = emptied.iter().find(|folder| path.starts_with(folder))
        {
            let folder = folder.display();
            return invalid(key, format!("is in {folder}, where the node deletes files; move it"));
        }
    }
    Ok(())
}

/// Checks a data directory that no node has used yet.
///
/// # Errors
/// It has somebody's files in one of these folders.
pub fn check_new(config: &Config) -> Result<(), ConfigError> {
    for name in [TABLES, CACHE, SPILL] {
        let folder = Path::new(&config.node.data_dir).join(name);
        let mut entries = folder.read_dir().into_iter().flatten().flatten();
        // The cache leaves folders alone, so a store may be there.
        if entries.any(|entry| name != CACHE || entry.path().is_file()) {
            let problem = format!(
                "has files in {} that the node would delete; choose an empty directory",
                folder.display()
            );
            return invalid("node.data_dir", problem);
        }
    }
    Ok(())
}

/// The absolute path, with links followed as far as it exists. Blocks on the file system.
pub fn resolved(path: &Path) -> PathBuf {
    let mut so_far = PathBuf::new();
    for part in &std::path::absolute(path).unwrap_or_default() {
        if part == ".." {
            so_far.pop();
        } else {
            so_far.push(part);
            so_far = so_far.canonicalize().unwrap_or(so_far);
        }
    }
    so_far
}
