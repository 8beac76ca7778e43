//! Reads the history files that one batch of rollups needs, and remembers those that fail.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::Grain;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::shard::pinned::{PinnedWindows, WindowReader};
use tallymesh_storage::windows::KeptFile;

use super::{Export, HISTORY_TIMEOUT};
use crate::lake::{FeedError, Feeder, Unopened};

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

/// Why windows cannot be read. Incomplete ones are never sent to ClickHouse.
pub enum ReadError {
    /// The shard does not respond, another node leads it, or this node lacks its metrics.
    NoAnswer,
    Unopened(Vec<Unreadable>),
    /// A file is damaged, or the files are too large to be read as one page.
    Undecodable,
}

pub struct BatchFiles<'a> {
    export: &'a Export,
    feeder: Feeder,
    /// Why files could not be opened, by name.
    failed: HashMap<String, Arc<str>>,
    wasted: Duration,
    /// The failure after which no more files are fetched.
    given_up: Option<Arc<str>>,
}

impl<'a> BatchFiles<'a> {
    pub fn new(export: &'a Export) -> Self {
        let feeder = export.feeder();
        Self { export, feeder, failed: HashMap::new(), wasted: Duration::ZERO, given_up: None }
    }

    /// Begins to read pinned windows, unless one of their files is known to fail.
    pub async fn begin(&mut self, pinned: PinnedWindows) -> Result<WindowReader, ReadError> {
        let reader =
            self.feeder.reader(pinned, Wants::ALL).await.map_err(|_| ReadError::Undecodable)?;
        let known = self.unreadable(&Vec::from_iter(reader.files().cloned()));
        if known.is_empty() { self.feed(reader).await } else { Err(ReadError::Unopened(known)) }
    }

    /// Has the reader decode the files of its current pass.
    pub async fn feed(&mut self, reader: WindowReader) -> Result<WindowReader, ReadError> {
        let files = Vec::from_iter(reader.files().cloned());
        let first = match self.feeder.feed(reader).await {
            Ok(reader) => return Ok(reader),
            Err(FeedError::Undecodable) => return Err(ReadError::Undecodable),
            Err(FeedError::Unopened(first)) => first,
        };
        // The later files are tried too, or the page would be pinned again for each that fails.
        let later = files.iter().skip_while(|kept| kept.file != first.kept.file).skip(1);
        let later = Vec::from_iter(later.filter(|kept| !self.feeder.has(kept)).cloned());
        self.note(first);
        for (at, kept) in later.iter().enumerate() {
            if self.given_up.is_none()
                && let Err(unopened) = self.feeder.fetch(kept, &later[at + 1..]).await
            {
                self.note(unopened);
            }
        }
        Err(ReadError::Unopened(self.unreadable(&files)))
    }

    fn note(&mut self, Unopened { kept, why, waited }: Unopened) {
        let why = Arc::<str>::from(why);
        self.wasted += waited;
        self.given_up = (self.wasted >= WASTED_MAX).then(|| why.clone());
        self.failed.insert(kept.file.name.clone(), why);
    }

    /// Those of these files that have failed, or that will not be fetched.
    fn unreadable(&self, files: &[Arc<KeptFile>]) -> Vec<Unreadable> {
        let is_here = |kept: &KeptFile| {
            self.feeder.has(kept) || self.export.history.open_kept(kept).is_some()
        };
        let unreadable = files.iter().filter_map(|kept| {
            let given_up = || self.given_up.as_ref().filter(|_| !is_here(kept));
            let why = self.failed.get(&kept.file.name).or_else(given_up)?;
            Some(Unreadable { file: kept.file.clone(), why: why.clone() })
        });
        unreadable.collect()
    }
}

impl Export {
    /// Returns the files of a new job.
    pub(super) fn feeder(&self) -> Feeder {
        Feeder::new(&self.history, &self.router, HISTORY_TIMEOUT)
    }
}
