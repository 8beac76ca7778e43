//! Decides which stored files are due for another storage class.
//!
//! Late events and imports make new files of old data. So a file gets its first class only once it
//! has *settled*, by the time that the store has for its object: until then it is likely to be
//! merged, which a class would bill for months, and no backup may have it yet.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::windows::KeptFile;

use super::client::Store;
use crate::config;
use crate::lake::retries::Pause;

/// For how long a file stays in the standard class at least. A weekly backup has a day to spare.
const SETTLING_MS: i64 = 8 * DAY_MS;
/// Maximum number of files that the store is asked about in one turn of a shard.
const DUE_FILES_MAX: usize = 16;

/// A file, and the storage class to which it is to be uploaded.
pub type Upload = (Arc<KeptFile>, Option<String>);

pub struct Classes {
    /// Each with the age in milliseconds from which files belong there, greatest age first. `None`
    /// for a directory.
    by_age: Option<Vec<(i64, String)>>,
    /// Files that were found to be too new, by name. This only saves requests.
    settling: Mutex<HashMap<String, Pause>>,
}

impl Classes {
    pub fn new(config: &config::Lake, is_bucket: bool) -> Self {
        let classes = config.storage_class.iter();
        let mut by_age: Vec<_> =
            classes.map(|(age, class)| (age.as_ms() as i64, class.clone())).collect();
        by_age.sort_unstable_by(|one, other| other.cmp(one));
        Self { by_age: is_bucket.then_some(by_age), settling: Mutex::default() }
    }

    /// The first of the `stored` files that are not in the class for their age, and not known to be
    /// too new.
    pub fn due<'a>(
        &self,
        stored: impl Iterator<Item = &'a Arc<KeptFile>>,
        now_ms: i64,
    ) -> Vec<Upload> {
        let mut settling = self.settling.lock();
        settling.retain(|_, pause| pause.lasts(now_ms));
        let due = stored.filter_map(|kept| {
            // Raw events age from their arrival, as they do for their retention.
            let age_ms = now_ms.saturating_sub(kept.file.arrived_ms.unwrap_or(kept.file.to_ms));
            let class = class_of(self.by_age.as_deref(), age_ms, kept.class());
            let is_due = class != kept.class() && !settling.contains_key(&kept.file.name);
            is_due.then(|| (Arc::clone(kept), class.map(str::to_owned)))
        });
        due.take(DUE_FILES_MAX).collect()
    }

    /// Whether a file has to wait for its first class. An error means that the store did not say.
    pub async fn is_settling(
        &self,
        store: &Store,
        kept: &KeptFile,
        now_ms: i64,
    ) -> Result<bool, String> {
        if !kept.is_stored() || kept.class().is_some() {
            return Ok(false);
        }
        // The upload of a lost file puts it back from the cache, or reports it.
        let Some(written_ms) = store.written_ms(&kept.file.name).await? else { return Ok(false) };
        let pause = Pause { from_ms: written_ms.min(now_ms), length_ms: SETTLING_MS };
        let is_settling = pause.lasts(now_ms);
        if is_settling {
            self.settling.lock().insert(kept.file.name.clone(), pause);
        }
        Ok(is_settling)
    }
}

/// The storage class for a file's age. `classes` is `None` for a directory. If they name none, the
/// file keeps its own: a node that lacks the setting must not pay to bring years of files back.
fn class_of<'a>(
    classes: Option<&'a [(i64, String)]>,
    age_ms: i64,
    own: Option<&'a str>,
) -> Option<&'a str> {
    let named = classes?.iter().find(|(from_ms, _)| age_ms >= *from_ms);
    named.map(|(_, class)| class.as_str()).or(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_storage_class_unless_another_is_named() {
        let (classes, own) = ([(10, "STANDARD".to_owned())], Some("GLACIER_IR"));
        assert_eq!(class_of(Some(&classes), 10, own), Some("STANDARD"));
        assert_eq!(class_of(Some(&classes), 9, own), own);
        assert_eq!(class_of(Some(&[]), 10, own), own);
        assert_eq!(class_of(None, 10, own), None);
    }
}
