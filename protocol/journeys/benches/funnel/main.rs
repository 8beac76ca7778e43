//! Measures a three-step funnel over a week of events of 300,000 people in 16 shards, from the
//! stored runs to the answer.
//!
//! With `CLICKHOUSE=127.0.0.1:8123`, the same events are inserted into a table there, and the same
//! query is run with `windowFunnel`, for comparison.

mod clickhouse;

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use clickhouse::Server;
use tallymesh_journeys::funnel::{Funnel, Touch, tally};
use tallymesh_journeys::{Blocks, People, Row, RunBuilder, Source, person_of};

const SHARDS: u64 = 16;
const PEOPLE: u64 = 300_000;
const DAY_MS: i64 = 86_400_000;
const WEEK_MS: i64 = 7 * DAY_MS;
/// 2026-01-01T00:00:00Z.
const T0: i64 = 1_767_225_600_000;
/// Rows per run: as many as a file of raw events has.
const OF_RUN: u64 = 62_500;

fn random(seed: u64) -> u64 {
    let x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Generates the runs of each shard, in order of arrival. Runs of different shards end at different
/// times, so the blocks that are merged from them overlap.
fn runs(of_step: u64) -> impl Iterator<Item = impl Iterator<Item = Row>> {
    let of_shard = 3 * of_step / SHARDS;
    let row = move |shard: u64, n: u64| {
        let seed = random(shard * of_shard + n);
        Row {
            person: person_of(random((seed >> 8) % PEOPLE + 1)),
            time_ms: T0 + ((n * WEEK_MS as u64 + random(seed) % WEEK_MS as u64) / of_shard) as i64,
            fits: 1 << (seed % 3),
            context: 0,
        }
    };
    (0..SHARDS).flat_map(move |shard| {
        let early = shard * OF_RUN / SHARDS;
        let border = move |run: u64| (run * OF_RUN).saturating_sub(early).min(of_shard);
        (0..(of_shard + early).div_ceil(OF_RUN))
            .map(move |run| (border(run)..border(run + 1)).map(move |n| row(shard, n)))
    })
}

fn source(rows: impl Iterator<Item = Row>, is_final: bool) -> Source {
    let mut run = RunBuilder::default();
    rows.for_each(|row| run.push(row.person, false, row.time_ms, row.fits.trailing_zeros()));
    let meanings = (0..3).map(|step| Some((1 << step, 0))).collect();
    Source { run: Arc::new(run.build()), meanings, is_final, ..Source::default() }
}

fn sources(of_step: u64) -> Vec<Source> {
    runs(of_step).map(|rows| source(rows, true)).collect()
}

/// Returns one small run per shard, with events from the last day.
fn newest() -> impl Iterator<Item = Source> {
    let row = |seed: u64| Row {
        person: person_of(random((seed >> 8) % PEOPLE + 1)),
        time_ms: T0 + WEEK_MS - DAY_MS + (random(seed) % DAY_MS as u64) as i64,
        fits: 1 << (seed % 3),
        context: 0,
    };
    let of_shard = move |shard| (0..600_000 / SHARDS).map(move |n| row(random(shard << 40 | n)));
    (0..SHARDS).map(move |shard| source(of_shard(shard), false))
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures the machine's own time")]
fn now() -> Instant {
    Instant::now()
}

/// Prints the median and the 99th percentile of many runs of a query.
fn measure(name: &str, runs: usize, query: &dyn Fn() -> Option<Vec<u64>>) {
    let timed = |_| {
        let began = now();
        black_box(query());
        began.elapsed().as_secs_f64() * 1e3
    };
    let mut took_ms: Vec<f64> = (0..runs).map(timed).collect();
    took_ms.sort_by(f64::total_cmp);
    println!("  {name}: p50 {:.1} ms, p99 {:.1} ms", took_ms[runs / 2], took_ms[runs * 99 / 100]);
}

fn main() {
    let funnel = Funnel {
        steps: 3,
        window_ms: DAY_MS,
        grace_ms: 1_000,
        entries: T0..T0 + WEEK_MS,
        settled_ms: T0 + WEEK_MS,
        ..Funnel::default()
    };
    let server = Server::named();
    for of_step in [1_000_000, 3_000_000] {
        let sources = sources(of_step);
        let bytes: usize = sources.iter().map(|source| source.run.bytes()).sum();
        let rows: usize = sources.iter().map(|source| source.run.rows()).sum();
        println!(
            "{rows} rows in {} runs, {:.1} bytes each",
            sources.len(),
            bytes as f64 / rows as f64
        );
        let ask = |sources: &[Source], funnel: &Funnel, so_many| {
            let people = People::new(sources.to_vec(), T0, T0 + 2 * WEEK_MS).one_of(so_many);
            tally(&people, funnel, Touch::Entry, &|| false)
                .and_then(|groups| Some(groups.get(&0)?.people.clone()))
        };
        measure("first query", 20, &|| ask(&sources, &funnel, 1));
        measure("first query, one person of 32", 20, &|| ask(&sources, &funnel, 32));
        let (blocks, began) = (Blocks::default(), now());
        let (_, to_join) = blocks.stand_in(sources.clone(), T0, T0 + 2 * WEEK_MS);
        blocks.join(to_join, usize::MAX);
        println!(
            "  blocks: {:.1} bytes more a row, made in {:.0} ms",
            blocks.bytes() as f64 / rows as f64,
            began.elapsed().as_secs_f64() * 1e3
        );
        let again = |funnel: &Funnel, so_many| {
            ask(&blocks.stand_in(sources.clone(), T0, T0 + 2 * WEEK_MS).0, funnel, so_many)
        };
        assert_eq!(again(&funnel, 1), ask(&sources, &funnel, 1));
        measure("next queries", 200, &|| again(&funnel, 1));
        measure("next queries, one person of 32", 200, &|| again(&funnel, 32));
        // The newest runs of a shard are small, and in no block yet.
        let mut with_new = sources.clone();
        with_new.extend(newest());
        let with_new = |so_many| {
            ask(&blocks.stand_in(with_new.clone(), T0, T0 + 2 * WEEK_MS).0, &funnel, so_many)
        };
        measure("after 600,000 more events", 200, &|| with_new(1));
        if let Some(server) = &server {
            server.fill(runs(of_step));
            // `windowFunnel` has no tolerance for clock differences.
            assert_eq!(
                again(&Funnel { grace_ms: 0, ..funnel.clone() }, 1),
                Some(server.funnel()),
                "both count the same"
            );
            measure("windowFunnel of ClickHouse", 5, &|| Some(server.funnel()));
        }
    }
}
