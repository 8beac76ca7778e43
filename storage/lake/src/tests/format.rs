//! Tests the format of window files: which are refused, which stay readable, and their size.

use super::*;

#[test]
fn invalid_files_are_refused() {
    let good = {
        let mut shard = Shard::new();
        let event = Event {
            time_ms: T0,
            metric: 0,
            country: Some(1),
            user: 1,
            value: Some(3.0),
            weight: WEIGHT_ONE,
        };
        shard.apply(&encode_batches(T0, &[batch(&[event], 0)]));
        shard.run_maintenance(T0 + 2 * HOUR_MS);
        write_leaving(&shard.state.leaving(0).expect("it is closed"), SHARD)
            .expect("writes")
            .swap_remove(0)
            .bytes
    };
    assert!(crate::windows::read::ParquetHistory::open("good", good.clone().into()).is_ok());
    for cut in [0, 4, good.len() / 2, good.len() - 1] {
        assert!(
            crate::windows::read::ParquetHistory::open("cut", good[..cut].to_vec().into()).is_err(),
            "{cut}"
        );
    }
}

/// Files written by every build since version 1 must stay readable. Never edit the golden file; add
/// another one for a new version.
#[test]
fn a_file_of_version_1_is_still_read() {
    let leaving = golden_shard().state.leaving(0).expect("its hours are closed");
    if std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some() {
        let written = write_leaving(&leaving, SHARD).expect("writes").swap_remove(0);
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rollups-v1.parquet"),
            written.bytes,
        )
        .expect("write");
    }
    let golden = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rollups-v1.parquet"))
        .expect("golden");
    let file = crate::windows::read::ParquetHistory::open("golden", golden.into()).expect("golden");
    let place = |key: &[u8], row: &WindowRow| {
        (
            (vec![Some(String::from_utf8_lossy(key).into_owned())], (row.start_ms - T0) as u32),
            row.values.clone(),
        )
    };
    let (mut read, mut right) = (Cells::new(), Cells::new());
    let each = file.read(i64::MIN..i64::MAX, Wants::ALL, &|_| true, &mut |row| {
        read.extend([place(file.keys().bytes(row.key).expect("a key"), &row)]);
        Ok(())
    });
    each.expect("golden");
    let made = leaving.files().expect("known keys");
    for of in &made.files {
        right.extend(made.rows(of).map(|row| place(of.keys.bytes(row.key).expect("a key"), &row)));
    }
    assert_same(&read, &right);
}

/// Checks nothing; it prints the size of a minute row by column, for a sparse day where most
/// windows have one or two events. Run it with `cargo test -p tallymesh-lake -- --ignored
/// --nocapture`.
#[test]
#[ignore = "a measurement"]
fn what_a_row_costs() {
    let mut seed = 7u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % below
    };
    let mut shard = Shard::new();
    for first in (0..300_000u64).step_by(10_000) {
        let mut events: Vec<Event> = Vec::new();
        for _ in 0..10_000 {
            // A few metrics and countries have most of the events.
            let mut few = |below: u64| (random(below) * random(below) / below) as u8;
            let (metric, country) = (few(40), few(240));
            let value = (random(10) < 3).then(|| (random(100) * random(100)) as f64 / 100.0);
            let (time_ms, user) = (T0 + random(DAY_MS as u64) as i64, random(120_000) as u32);
            events.push(Event {
                time_ms,
                metric: 3 + metric,
                country: Some(country),
                user,
                value,
                weight: WEIGHT_ONE,
            });
        }
        shard.apply(&encode_batches(T0, &[batch(&events, first)]));
    }
    shard.run_maintenance(T0 + 2 * DAY_MS);
    let (mut rows, mut events, mut bytes) = ([0; 3], [0; 3], [0; 3]);
    let mut columns: BTreeMap<String, i64> = BTreeMap::new();
    while let Some(leaving) = shard.state.leaving(0) {
        let written = write_leaving(&leaving, SHARD).expect("writes");
        for Written { bytes: content, file } in &written {
            let grain = file.grain as usize;
            (rows[grain], events[grain], bytes[grain]) = (
                rows[grain] + file.windows,
                events[grain] + file.events,
                bytes[grain] + file.bytes,
            );
            if file.grain == Grain::Minute {
                for (name, size) in
                    crate::windows::read::column_bytes(content.clone().into()).expect("own file")
                {
                    *columns.entry(name).or_default() += size;
                }
            }
        }
        let (contents, files): (Vec<_>, Vec<_>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        apply(&mut shard, T0, &leaving.entry(files), &contents);
    }
    for grain in Grain::ALL {
        let at = grain as usize;
        println!(
            "{}: {} rows of {} events, {:.2} bytes each",
            grain.as_str(),
            rows[at],
            events[at],
            bytes[at] as f64 / rows[at] as f64
        );
    }
    for (name, size) in columns {
        println!("  {name}: {:.2}", size as f64 / rows[0] as f64);
    }
}
