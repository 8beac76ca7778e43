//! Opens the history files that one batch of rollups needs, and remembers those that fail.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::Grain;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::shard::pinned::PinnedWindows;
use tokio::time::{Instant, timeout};

use super::{Export, HISTORY_TIMEOUT};

/// Once a batch has waited this long in vain, it makes do with the files on this machine. Its other
/// windows, and all later batches, are waiting too.
const WASTED_MAX: Duration = Duration::from_secs(10);

/// A file that cannot be opened.
pub struct Unreadable {
    file: HistoryFile,
    pub why: Arc<str>,
}

impl Unreadable {
    /// Whether the export of an hour, which includes its day, needs this file.
    pub fn concerns(&self, hour_ms: i64) -> bool {
        let grain = self.file.grain.max(Grain::Hour);
        (grain.floor(self.file.from_ms)..self.file.to_ms).contains(&grain.floor(hour_ms))
    }
}

#[derive(Default)]
pub struct BatchFiles {
    /// Why files could not be opened, by name.
    failed: HashMap<String, Arc<str>>,
    wasted: Duration,
    /// The failure after which no more files are fetched.
    given_up: Option<Arc<str>>,
}

impl BatchFiles {
    /// Opens the files that these windows need, and returns those that cannot be opened.
    pub async fn open(&mut self, export: &Export, windows: &mut PinnedWindows) -> Vec<Unreadable> {
        let missing = windows.open_history(&|kept| export.history.open_kept(kept));
        let missing = missing.into_iter().map(|kept| (kept.file.name.clone(), kept));
        let missing = BTreeMap::from_iter(missing);
        let untried = missing.values().filter(|kept| !self.failed.contains_key(&kept.file.name));
        let mut fetched =
            export.history.windows_in_order(&export.router, untried.cloned().collect());
        let mut open = HashMap::new();
        while self.given_up.is_none() {
            let began = Instant::now();
            match timeout(HISTORY_TIMEOUT, fetched.next()).await {
                Ok(None) => break,
                Ok(Some((kept, Ok(file)))) => drop(open.insert(kept.file.name.clone(), file)),
                Ok(Some((kept, Err(unread)))) => {
                    let why = Arc::<str>::from(unread.why);
                    self.wasted += began.elapsed();
                    self.given_up = (self.wasted >= WASTED_MAX).then(|| why.clone());
                    self.failed.insert(kept.file.name.clone(), why);
                }
                Err(_) => self.given_up = Some("the history store does not answer in time".into()),
            }
        }
        windows.open_history(&|kept| open.get(&kept.file.name).cloned());
        let unopened = missing.iter().filter(|(name, _)| !open.contains_key(*name));
        let unreadable = unopened.map(|(name, kept)| {
            let why = self.failed.get(name).or(self.given_up.as_ref());
            Unreadable { file: kept.file.clone(), why: why.cloned().unwrap_or_default() }
        });
        unreadable.collect()
    }
}
