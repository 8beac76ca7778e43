use super::*;
use crate::{Link, People, Row, Tally};

/// Collects the rows of each person.
#[derive(Default)]
struct All(Vec<Vec<Row>>);

impl Tally for All {
    fn add(&mut self, rows: &[Row]) {
        self.0.push(rows.to_vec());
    }

    fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

fn all(sources: Vec<Source>, from_ms: i64, to_ms: i64) -> Vec<Vec<Row>> {
    let mut all = People::new(sources, from_ms, to_ms)
        .count(All::default, &|| false)
        .expect("somebody waits")
        .0;
    all.sort_unstable_by_key(|rows| rows[0].person);
    all
}

/// Number of ids in the test data. The first half of them are devices.
const PEOPLE: u64 = 4_000;

const fn spread(person: u64) -> u64 {
    (person + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}

/// Builds runs for three days and two shards, with links and some late events. The two shards
/// number their row kinds differently.
fn sources(runs: usize, rows: u64) -> Vec<Source> {
    let meanings: [Arc<[Meaning]>; 2] =
        [[Some((1, 0)), None, Some((2, 1))].into(), [Some((2, 0)), Some((1, 2)), None].into()];
    let run = |run: usize| {
        let mut builder = RunBuilder::default();
        for n in 0..rows {
            let seed = (run as u64 * rows + n).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8;
            let person = spread(seed % PEOPLE);
            let is_late = n % 50 == 0;
            let time_ms = (run / 8) as i64 * DAY_MS + (seed % DAY_MS as u64) as i64
                - if is_late { DAY_MS } else { 0 };
            let is_unnamed = seed % PEOPLE < PEOPLE / 2;
            builder.push(person, is_unnamed, time_ms, (seed % 3) as u32);
            if is_unnamed && n % 7 == 0 {
                builder.link(person, spread(PEOPLE - 1 - seed % 100), time_ms);
            }
        }
        Source {
            run: Arc::new(builder.build()),
            meanings: meanings[run % 2].clone(),
            is_final: true,
            number: 0,
            ..Source::default()
        }
    };
    (0..runs).map(run).collect()
}

#[test]
fn blocks_say_what_their_runs_say() {
    let (blocks, mut sources) = (Blocks::default(), sources(24, 20_000));
    let ask = |sources: &[Source], from_ms, to_ms| {
        let (with_blocks, to_join) = blocks.stand_in(sources.to_vec(), from_ms, to_ms);
        assert!(all(with_blocks.clone(), from_ms, to_ms) == all(sources.to_vec(), from_ms, to_ms));
        (with_blocks.len(), to_join)
    };
    let (found, to_join) = ask(&sources, 0, 3 * DAY_MS);
    assert_eq!((found, to_join.0.len()), (24, 3), "one for each day");
    blocks.join(to_join, usize::MAX);
    let (found, to_join) = ask(&sources, 0, 3 * DAY_MS);
    assert!(found == 3 && to_join.is_empty());
    assert_eq!(blocks.stand_in(sources.clone(), 2 * DAY_MS, 3 * DAY_MS).0.len(), 1);
    let gone = sources.remove(3);
    assert_eq!(ask(&sources, 0, 3 * DAY_MS).0, 2 + 7, "what was taken back is in none");
    sources.push(Source { is_final: false, ..gone });
    assert_eq!(ask(&sources, 0, 3 * DAY_MS).0, 3, "nothing of it went");
}

#[test]
fn blocks_keep_to_their_room_and_go_with_their_runs() {
    let (blocks, sources) = (Blocks::default(), sources(8, 20_000));
    let to_join = |sources: &[Source]| blocks.stand_in(sources.to_vec(), 0, DAY_MS).1;
    blocks.join(to_join(&sources), 1_000_000);
    assert_eq!(blocks.bytes(), 0, "there is no room");
    blocks.join(to_join(&sources), 10_000_000);
    assert!((500_000..2_500_000).contains(&blocks.bytes()), "{}", blocks.bytes());
    drop(sources);
    let others = self::sources(8, 20_000);
    blocks.join(to_join(&others), 10_000_000);
    assert_eq!(blocks.lock().len(), 1);
}

#[test]
fn few_new_runs_wait_until_they_are_many() {
    let day = |blocks: &[usize], single: &[usize]| {
        let blocks = blocks.iter().enumerate().map(|(at, rows)| (*rows, vec![100 + at])).collect();
        Day { blocks, single: single.iter().enumerate().map(|(at, rows)| (*rows, at)).collect() }
            .groups()
    };
    assert_eq!(day(&[1 << 20], &[60_000, 60_000]), Vec::<Vec<usize>>::new());
    assert_eq!(day(&[1 << 20], &[100_000, 100_000]), [[0, 1]], "a small one of their own");
    assert_eq!(day(&[1 << 20, 300_000], &[100_000, 100_000]), [[0, 1, 101]]);
    assert_eq!(day(&[], &[ROWS_MAX / 2, ROWS_MAX / 2, 1 << 20, 1 << 20]), [[0, 1], [2, 3]]);
}

const fn row(person: u64, time_ms: i64) -> Row {
    Row { person, time_ms, fits: 1, context: 0 }
}

fn settled(rows: &[Row], links: &[Link]) -> Source {
    Source { is_final: true, ..Source::of(rows, links.iter().copied()) }
}

#[test]
fn links_within_a_block_move_what_somebody_did_before() {
    let sources = [
        settled(&[row(7, 10)], &[]),
        settled(&[row(2, 50)], &[Link { id: 7, user: 2, time_ms: 50 }]),
    ];
    let block = Block::of(&sources, 0);
    let meanings: Vec<Meaning> = block
        .kinds
        .iter()
        .map(|(member, kind)| sources[*member as usize].meanings[*kind as usize])
        .collect();
    let joined = Source { run: block.run, meanings: meanings.into(), ..Source::default() };
    assert_eq!(all(vec![joined], 0, 99), all(sources.to_vec(), 0, 99));
}

#[test]
fn a_block_knows_no_device_by_what_was_said_before_and_after() {
    let login = |time_ms| settled(&[row(2, time_ms)], &[Link { id: 7, user: 2, time_ms }]);
    let sources = [login(10), settled(&[row(2, 50), row(7, 50)], &[]), login(90)];
    let blocks = Blocks::default();
    blocks.lock().push(Arc::new(Block::of(&sources, 0)));
    for (from_ms, to_ms, people) in [(0, 99, 1), (5, 60, 1), (40, 60, 2)] {
        let (with_block, _) = blocks.stand_in(sources.to_vec(), from_ms, to_ms);
        assert_eq!(with_block.len(), 1, "it stands for all");
        let found = all(with_block, from_ms, to_ms);
        assert_eq!(
            (found.len(), &found),
            (people, &all(sources.to_vec(), from_ms, to_ms)),
            "from {from_ms} to {to_ms}"
        );
    }
}
