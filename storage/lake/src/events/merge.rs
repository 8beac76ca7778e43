//! Merges small files of raw events. Every event keeps its number and its arrival, so that readers
//! cannot tell the difference.

use parquet::errors::ParquetError;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryFile};
use tallymesh_protocol::key::{KeyView, MetricKind, encode_key};
use tallymesh_storage::raw::{OpenRaw, RawEvent};
use tallymesh_storage::windows::ScanStopped;

use super::columns::Typing;
use super::{About, ParquetEvents, write_some};
use crate::Packing;
use crate::windows::write::Written;

/// Maximum size of the texts in one merge, in bytes. They are sorted in memory, where repetitive
/// ones can be a hundred times as large as in their files.
const TEXT_BYTES_MAX: usize = 32 << 20;

/// The outcome of [`merge_events`].
pub enum MergedEvents {
    /// A file that replaces this many of the inputs, from the first on.
    First(usize, Written),
    /// The input at this position is too large in memory to be merged.
    TooLarge(usize),
}

fn text_bytes(RawEvent { event, .. }: &RawEvent<'_>) -> usize {
    let ids = [&event.event_id, &event.user_id, &event.anonymous_id, &event.session_id];
    let dimensions = [&event.source, &event.device_type, &event.country_code];
    let texts = ids.into_iter().chain(dimensions).flatten().map(|text| text.len());
    texts.sum::<usize>() + event.name.len() + event.properties.map_or(0, str::len)
}

/// Merges as many files of one shard, tenant and month as fit into memory, with the columns in
/// `typing`. The caller limits the number of their events.
///
/// # Errors
/// One of the files cannot be read.
pub fn merge_events(
    files: &[(&ParquetEvents, &HistoryFile)],
    shard: ShardId,
    applied_index: u64,
    typing: &mut Typing,
) -> Result<MergedEvents, ParquetError> {
    let about = About { shard, applied_index, packing: Packing::Small };
    merge_within(files, about, typing, TEXT_BYTES_MAX)
}

fn merge_within(
    mut files: &[(&ParquetEvents, &HistoryFile)],
    about: About,
    typing: &mut Typing,
    text_bytes_max: usize,
) -> Result<MergedEvents, ParquetError> {
    let invalid = |what: &str| ParquetError::General(what.to_owned());
    let (_, first) = files.first().ok_or_else(|| invalid("nothing to merge"))?;
    // Only the tenant of the key matters here.
    let mut key = Vec::new();
    encode_key(&mut key, MetricKind::Default, &first.tenant, "", []);
    let key = KeyView::parse(&key).ok_or_else(|| invalid("their tenant has no name"))?;
    while files.len() > 1 {
        let mut bytes = vec![0; files.len()];
        let (mut all_bytes, mut fitting) = (0, 0);
        let written = write_some(
            about,
            typing,
            |_| true,
            |each| {
                for ((open, _), bytes) in files.iter().zip(&mut bytes) {
                    open.read(i64::MIN..i64::MAX, &|_| true, &mut |raw| {
                        *bytes += text_bytes(raw);
                        if all_bytes + *bytes > text_bytes_max {
                            return Err(ScanStopped::Cancelled);
                        }
                        each(&key, raw)
                    })?;
                    all_bytes += *bytes;
                    fitting += 1;
                }
                Ok(())
            },
        );
        if bytes.iter().sum::<usize>() > text_bytes_max {
            if fitting < 2 {
                return Ok(MergedEvents::TooLarge(usize::from(bytes[1] > bytes[0])));
            }
            files = &files[..fitting];
            continue;
        }
        match <[Written; 1]>::try_from(written?) {
            Ok([mut one]) if one.bytes.len() <= ENTRY_FILES_BYTES_MAX => {
                if one.file.events != files.iter().map(|(_, file)| file.events).sum::<u64>() {
                    return Err(invalid("they have another number of events than the log says"));
                }
                let merges = files.iter().map(|(_, file)| file.merges).max().unwrap_or(0);
                one.file.merges = merges.saturating_add(1);
                return Ok(MergedEvents::First(files.len(), one));
            }
            // The writer has limits of its own.
            _ => files = &files[..files.len() / 2],
        }
    }
    Ok(MergedEvents::TooLarge(0))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use tallymesh_protocol::event::Event;

    use super::super::columns::{Kind, Known};
    use super::*;

    const ABOUT: About = About { shard: ShardId(2), applied_index: 7, packing: Packing::Small };

    fn opened(written: Written) -> (ParquetEvents, HistoryFile) {
        let open = ParquetEvents::open(&written.file.name, written.bytes.into()).expect("opens");
        (open, written.file)
    }

    fn with_a_column() -> Typing {
        let mut known = Known::default();
        known.columns.add("page", Kind::Text);
        Typing { known: [("shop".to_owned(), known)].into(), ..Typing::default() }
    }

    /// A file whose events have some 100 bytes of texts each. Later ones have earlier times.
    fn file(numbers: Range<u64>, mut typing: Typing) -> (ParquetEvents, HistoryFile) {
        let mut key = Vec::new();
        encode_key(&mut key, MetricKind::Default, "shop", "any", []);
        let key = KeyView::parse(&key).expect("a key");
        let written = write_some(
            ABOUT,
            &mut typing,
            |_| true,
            |each| {
                numbers.into_iter().try_for_each(|number| {
                    let properties = format!(r#"{{"page":"/{number:080}"}}"#);
                    let event = Event {
                        name: ["buy", "view"][number as usize % 2].into(),
                        timestamp_ms: Some(1_000 - number as i64),
                        user_id: Some(format!("u{number}").into()),
                        properties: Some(&properties),
                        value: Some(number as f64),
                        ..Event::default()
                    };
                    let (received_ms, is_cut) = (5_000 + number as i64, number == 4);
                    each(&key, &RawEvent { event, number, received_ms, is_cut })
                })
            },
        );
        opened(written.expect("writes").remove(0))
    }

    fn events(files: &[(ParquetEvents, HistoryFile)]) -> Vec<(u64, i64, bool, String)> {
        let mut all = Vec::new();
        for (open, _) in files {
            let read = open.read(i64::MIN..i64::MAX, &|_| true, &mut |raw| {
                all.push((raw.number, raw.received_ms, raw.is_cut, format!("{:?}", raw.event)));
                Ok(())
            });
            read.expect("reads");
        }
        all.sort_unstable();
        all
    }

    fn merged(files: &[(ParquetEvents, HistoryFile)], text_bytes_max: usize) -> MergedEvents {
        let files: Vec<_> = files.iter().map(|(open, file)| (open, file)).collect();
        merge_within(&files, ABOUT, &mut with_a_column(), text_bytes_max).expect("merges")
    }

    #[test]
    fn a_merged_file_has_the_same_events_whatever_columns_they_were_in() {
        let files = [
            file(6..9, with_a_column()),
            file(0..3, Typing::default()),
            file(3..6, with_a_column()),
        ];
        let MergedEvents::First(3, written) = merged(&files, TEXT_BYTES_MAX) else {
            panic!("all of them fit");
        };
        let HistoryFile { from_ms, to_ms, arrived_ms, merges, .. } = written.file;
        assert_eq!((from_ms..to_ms, arrived_ms, merges), (992..1_001, Some(5_008), 1));
        assert_eq!(written.file.tenant, "shop");
        assert_eq!(events(&[opened(written)]), events(&files));
    }

    #[test]
    fn a_merge_takes_only_the_files_that_fit_into_memory() {
        let files = [0..1, 1..9, 9..14].map(|numbers| file(numbers, Typing::default()));
        let MergedEvents::First(2, written) = merged(&files, 1_000) else { panic!("two fit") };
        assert_eq!(events(&[opened(written)]), events(&files[..2]));
        assert!(matches!(merged(&files, 500), MergedEvents::TooLarge(1)));
        assert!(matches!(merged(&files[1..], 1_000), MergedEvents::TooLarge(0)));
    }
}
