//! Profiles in the log and the snapshots of a shard.

use std::collections::BTreeMap;

use proptest::collection::vec;
use tallymesh_protocol::profile::{
    ChangesBuilder, MARK_MS, Profile, Property, Value, WHEN_APPLIED,
};

use super::*;

const TENANTS: [&str; 2] = ["acme", "default"];
const NAMES: [&str; 3] = ["city", "plan", "seats"];
const ROOM_BYTES: u64 = 1 << 20;

fn said<'a>(name: &'a str, value: Option<&'a str>, said_ms: i64) -> Profile {
    Profile::of(&[Property {
        name,
        value: value.map_or(Value::Removed, Value::Text),
        said_ms,
        is_of_page: false,
    }])
}

fn part(tenant: &str, room_bytes: u64, changes: &[(u64, Profile)]) -> Vec<u8> {
    let mut part = ChangesBuilder::new(tenant, room_bytes);
    changes.iter().for_each(|(person, change)| part.push(*person, change));
    part.finish()
}

fn text(state: &ShardState, tenant: &str, person: u64) -> Vec<(String, String)> {
    let known = state.profile(tenant, person).into_iter().flat_map(Profile::values);
    known
        .map(|property| {
            (property.name.to_owned(), property.value.text().expect("a text").to_owned())
        })
        .collect()
}

#[derive(Clone, Debug)]
enum Step {
    /// Users, each with a property and its new value.
    Change(Vec<(u64, usize, Option<u8>)>),
    Forget(u64),
    Pass {
        days: i64,
    },
    /// Saves a snapshot while these profile changes are applied.
    Save(Vec<(u64, usize, Option<u8>)>),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let changes = || vec((0..6u64, 0..3usize, proptest::option::weighted(0.8, 0..4u8)), 0..5);
    let step = prop_oneof![
        6 => changes().prop_map(Step::Change),
        1 => (0..6u64).prop_map(Step::Forget),
        1 => (0..40i64).prop_map(|days| Step::Pass { days }),
        3 => changes().prop_map(Step::Save),
        1 => Just(Step::Restart),
    ];
    vec(step, 0..40)
}

/// A log, the expected profiles, and two replicas, one of which saves and restarts.
struct Shard {
    log: Vec<bytes::Bytes>,
    log_time_ms: i64,
    known: BTreeMap<(usize, u64), BTreeMap<String, String>>,
    files: ShardFiles,
    steady: ShardState,
    restarted: ShardState,
}

impl Shard {
    fn apply(&mut self, command: bytes::Bytes) {
        self.log.push(command);
        self.catch_up();
        let [a, b] = [&mut self.steady, &mut self.restarted].map(|state| state.checksum());
        assert_eq!(a, b);
    }

    fn catch_up(&mut self) {
        for state in [&mut self.steady, &mut self.restarted] {
            for (index, command) in (1..).zip(&self.log).skip(state.applied_index() as usize) {
                state.apply(index, command).expect("applies");
            }
        }
    }

    fn change(&mut self, changes: &[(u64, usize, Option<u8>)]) {
        self.log_time_ms += 1;
        let mut parts = [Vec::new(), Vec::new()];
        for &(person, name, value) in changes {
            let tenant = person as usize % 2;
            let value = value.map(|value| format!("v{value}"));
            parts[tenant].push((person, said(NAMES[name], value.as_deref(), WHEN_APPLIED)));
            let known = self.known.entry((tenant, person)).or_default();
            match value {
                Some(value) => known.insert(NAMES[name].to_owned(), value),
                None => known.remove(NAMES[name]),
            };
        }
        let parts = [0, 1].map(|tenant| part(TENANTS[tenant], ROOM_BYTES, &parts[tenant]));
        self.apply(encode_batches(self.log_time_ms, &parts));
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Change(changes) => self.change(changes),
            Step::Forget(person) => {
                self.log_time_ms += 1;
                let tenant = *person as usize % 2;
                self.known.remove(&(tenant, *person));
                self.apply(encode_batches(
                    self.log_time_ms,
                    &[part(TENANTS[tenant], ROOM_BYTES, &[(*person, Profile::forgetting())])],
                ));
            }
            Step::Pass { days } => {
                self.log_time_ms += days * DAY_MS;
                self.apply(encode_tick(self.log_time_ms));
            }
            Step::Save(meanwhile) => {
                let plan = self.restarted.save_plan();
                self.change(meanwhile);
                let saved = plan.write(&self.files, b"").expect("saves");
                self.restarted.mark_saved(&saved);
            }
            Step::Restart => {
                let opened = ShardState::open(&self.files, OPTIONS).expect("opens");
                self.restarted =
                    opened.map_or_else(|| ShardState::new(OPTIONS), |(state, _)| state);
                self.catch_up();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn replicas_agree_on_profiles_whenever_they_save_or_restart(steps in steps()) {
        let (_, files) = simulated();
        let [steady, restarted] = [(); 2].map(|()| ShardState::new(OPTIONS));
        let mut shard = Shard {
            log: Vec::new(), log_time_ms: BASE_MS, known: BTreeMap::new(), files, steady, restarted
        };
        for step in steps.iter().chain([&Step::Save(Vec::new()), &Step::Restart]) {
            shard.step(step);
            for person in 0..6 {
                let tenant = person as usize % 2;
                let expected: Vec<_> = shard.known.get(&(tenant, person))
                    .into_iter()
                    .flatten()
                    .map(|(n, v)| (n.clone(), v.clone())).collect();
                prop_assert_eq!(text(&shard.steady, TENANTS[tenant], person), expected.clone());
                prop_assert_eq!(text(&shard.restarted, TENANTS[tenant], person), expected);
                prop_assert_eq!(
                    shard.steady.profile(TENANTS[1 - tenant], person),
                    None,
                    "it is another tenant's"
                );
            }
        }
        prop_assert_eq!(shard.steady.checksum(), shard.restarted.checksum());
        prop_assert_eq!(shard.steady.stats().profiles, shard.restarted.stats().profiles);
    }
}

#[test]
fn removed_profiles_are_in_no_file_after_the_next_snapshot() {
    let (disk, files) = simulated();
    let mut state = ShardState::new(OPTIONS);
    let holds = |text: &str| {
        disk.files()
            .values()
            .any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
    };
    let mut index = 0;
    let mut change_and_save = |person, change| {
        index += 1;
        state
            .apply(
                index,
                &encode_batches(
                    BASE_MS + index as i64,
                    &[part("default", ROOM_BYTES, &[(person, change)])],
                ),
            )
            .expect("applies");
        let saved = state.save_plan().write(&files, b"").expect("saves");
        state.mark_saved(&saved);
        assert!(!state.has_unsaved_profile_removals(), "no further snapshot is due");
    };
    change_and_save(1, said("city", Some("Sevastopol"), WHEN_APPLIED));
    change_and_save(1, said("plan", Some("enterprise"), WHEN_APPLIED));
    change_and_save(2, said("city", Some("Reykjavik"), WHEN_APPLIED));
    assert!(["Sevastopol", "enterprise", "Reykjavik"].into_iter().all(holds));
    change_and_save(1, said("city", None, WHEN_APPLIED));
    assert_eq!(["Sevastopol", "enterprise", "Reykjavik"].map(holds), [false, true, true]);
    change_and_save(1, Profile::forgetting());
    assert_eq!(["Sevastopol", "enterprise", "Reykjavik"].map(holds), [false, false, true]);
    // Snapshots share the files of earlier ones, and their number stays small.
    (10..60).for_each(|person| change_and_save(person, said("city", Some("Rome"), WHEN_APPLIED)));
    let count =
        disk.files().keys().filter(|path| path.to_string_lossy().contains("profiles")).count();
    assert!((1..=8).contains(&count), "{count} files");
}

#[test]
fn removed_profiles_stay_removed_while_older_changes_may_arrive() {
    let mut state = ShardState::new(OPTIONS);
    let mut apply = |index, log_time_ms, change| {
        let command = encode_batches(log_time_ms, &[part("default", ROOM_BYTES, &[(1, change)])]);
        let outcome = counts_of(&state.apply(index, &command).expect("applies"));
        (
            outcome[0],
            text(&state, "default", 1).len(),
            state.stats().profiles.profiles,
            state.stats().profiles.bytes > 0,
        )
    };
    assert_eq!(apply(1, BASE_MS, said("plan", Some("pro"), WHEN_APPLIED)), ((1, 0), 1, 1, true));
    assert_eq!(apply(2, BASE_MS + 1, Profile::forgetting()), ((1, 0), 0, 0, true));
    assert_eq!(
        apply(3, BASE_MS + MARK_MS, said("plan", Some("pro"), BASE_MS)),
        ((0, 1), 0, 0, true)
    );
    assert_eq!(apply(4, BASE_MS + MARK_MS + 1, Profile::of(&[])), ((0, 1), 0, 0, false));
    assert_eq!(
        apply(5, BASE_MS + MARK_MS + 2, said("plan", Some("free"), WHEN_APPLIED)),
        ((1, 0), 1, 1, true)
    );
}

#[test]
fn beyond_the_memory_limit_profiles_can_only_shrink() {
    let mut state = ShardState::new(OPTIONS);
    let long = "x".repeat(500);
    let some = [
        (1, said("bio", Some(&long), WHEN_APPLIED)),
        (2, said("bio", Some(&long), WHEN_APPLIED)),
        (3, said("plan", Some("pro"), WHEN_APPLIED)),
    ];
    let applied = state
        .apply(1, &encode_batches(BASE_MS, &[part("default", 1_000, &some)]))
        .expect("applies");
    assert_eq!(counts_of(&applied), [(2, 0)], "the second one finds no room");
    assert_eq!([1, 2, 3].map(|person| text(&state, "default", person).len()), [1, 0, 1]);
    let smaller = [(1, said("bio", Some("x"), WHEN_APPLIED))];
    let applied =
        state.apply(2, &encode_batches(BASE_MS, &[part("default", 1, &smaller)])).expect("applies");
    assert_eq!(counts_of(&applied), [(1, 0)]);
}

#[test]
fn repeated_changes_get_the_first_outcome_and_truncated_ones_are_refused() {
    let mut state = ShardState::new(OPTIONS);
    let whole = part(
        "default",
        ROOM_BYTES,
        &[(1, said("plan", Some("pro"), WHEN_APPLIED)), (2, said("plan", None, WHEN_APPLIED))],
    );
    let events = encode(&[event(1)], 0);
    for index in [1, 2] {
        let applied = state
            .apply(index, &encode_requests(BASE_MS, &[(7, whole.as_slice()), (8, &events)]))
            .expect("applies");
        assert_eq!(counts_of(&applied), [(1, 1), (1, 0)]);
    }
    let applied =
        state.apply(3, &encode_batches(BASE_MS, &[&whole[..whole.len() - 1]])).expect("applies");
    assert_eq!(applied.parts[0], Err(PartError::Malformed(BatchError::Magic)));
    assert_eq!((state.stats().profiles.profiles, count_of(&state, 0)), (1, 1));
}
