//! Tests the tables that are published for other programs: every event must be in exactly one of
//! their files.

use tallymesh_storage::shard::held::TableOf;

use super::*;
use crate::Packing;
use crate::copies::{Copies, write_copy};
use crate::events::columns::Typing;
use crate::windows::read::ParquetHistory;

/// Number of events by start of the window and key.
type Counts = BTreeMap<(i64, Vec<u8>), u64>;

/// The copies of one grain's windows, with the contents of their files.
struct Copied {
    grain: Grain,
    copies: Copies,
    contents: HashMap<String, Vec<u8>>,
}

impl Copied {
    /// Updates the copies, and reads all files of the table.
    fn read(&mut self, state: &ShardState) -> Counts {
        let held = state.held(TableOf::Windows(self.grain));
        let mut write = |pieces: Option<&std::collections::BTreeSet<u64>>| {
            let written =
                write_copy(&held, SHARD, "default", pieces, &mut Typing::default(), Packing::Small)
                    .expect("writes");
            let files: Vec<_> = written.iter().map(|written| written.file.clone()).collect();
            self.contents
                .extend(written.into_iter().map(|written| (written.file.name, written.bytes)));
            files
        };
        for due in self.copies.due(&held.pieces()) {
            let files = write(Some(&due.pieces));
            self.copies.add(due, files);
        }
        if self.copies.is_rest_due(held.rest_mark()) {
            let files = write(None);
            self.copies.set_rest(held.rest_mark(), files);
        }
        let mut counts = Counts::new();
        let kept = held.files("default");
        let kept = kept.iter().map(|kept| kept.content().expect("it is here"));
        let copied = self.copies.files().map(|file| self.contents[&file.name].clone().into());
        for content in kept.chain(copied) {
            let file = ParquetHistory::open("a file", content).expect("opens");
            let mut each = |row: WindowRow| {
                let key = file.keys().bytes(row.key).expect("a key").to_vec();
                *counts.entry((row.start_ms, key)).or_default() += row.values.count;
                Ok(())
            };
            file.read(i64::MIN..i64::MAX, Wants::default(), &|_| true, &mut each).expect("reads");
        }
        counts
    }
}

#[test]
fn every_event_is_in_exactly_one_file_of_a_table() {
    let step = (events(1..300), 0..30 * HOUR_MS, any::<bool>());
    with_cases(8, prop::collection::vec(step, 12), |steps| {
        let (mut shard, mut all, mut now_ms) = (Shard::new(), Vec::<Event>::new(), T0);
        let mut tables = Grain::ALL.map(|grain| Copied {
            grain,
            copies: Copies::default(),
            contents: HashMap::new(),
        });
        for (events, wait_ms, leaves) in steps {
            shard.apply(&encode_batches(now_ms, &[batch(&events, all.len() as u64)]));
            all.extend(events);
            now_ms += wait_ms;
            shard.apply(&encode_tick(now_ms));
            if leaves {
                leave(&mut shard, now_ms);
            }
            for table in &mut tables {
                let mut right = Counts::new();
                all.iter().for_each(|event| {
                    *right.entry((table.grain.floor(event.time_ms), key_of(event))).or_default() +=
                        1
                });
                assert_eq!(table.read(&shard.state), right, "{}", table.grain.as_str());
                assert!(table.copies.files().count() <= 10, "they are put together");
            }
        }
    });
}
