use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::event::RejectCode;

mod client;

const NAMES: [&str; 3] = ["city", "plan", "seats"];
const VALUES: [&str; 3] = ["a", "b", ""];
const NOW_MS: i64 = 1_767_268_800_000;

fn text(name: &'static str, value: &'static str, said_ms: i64) -> Property<'static> {
    Property { name, value: Value::Text(value), said_ms, is_of_page: false }
}

fn removed(name: &'static str, said_ms: i64) -> Property<'static> {
    Property { value: Value::Removed, ..text(name, "", said_ms) }
}

fn merge(
    known: Option<&Profile>,
    change: &[u8],
    now_ms: i64,
) -> Result<Option<Profile>, ProfileFull> {
    let merged = Profile::merge(known, change, now_ms, true);
    assert_eq!(merged, Profile::merge(known, change, now_ms, false), "no page is in the way");
    merged
}

fn told(profile: Option<&Profile>) -> Vec<(&str, Value<'_>)> {
    profile
        .into_iter()
        .flat_map(Profile::values)
        .map(|property| (property.name, property.value))
        .collect()
}

#[derive(Clone, Debug)]
enum Step {
    Say { name: usize, value: Option<usize>, said_ms: Option<i64>, is_of_page: bool },
    Forget,
}

fn step() -> impl Strategy<Value = Step> {
    let said =
        (0..3usize, proptest::option::of(0..3usize), proptest::option::of(0..60i64), any::<bool>());
    prop_oneof![
        8 => said.prop_map(
            |(name, value, said_ms, is_of_page)| Step::Say { name, value, said_ms, is_of_page }
        ),
        1 => Just(Step::Forget),
    ]
}

proptest! {
    /// The model stores every value that was ever set, and searches for the newest.
    #[test]
    fn the_newest_value_of_a_property_wins_and_servers_win_over_pages(steps in vec(step(), 0..40)) {
        let mut profile: Option<Profile> = None;
        let mut all: Vec<(usize, Option<usize>, i64, bool)> = Vec::new();
        let mut forgotten_ms = i64::MIN;
        for (now_ms, step) in (20..).zip(steps) {
            let change = match step {
                Step::Say { name, value, said_ms, is_of_page } => {
                    let at_ms = said_ms.unwrap_or(now_ms).min(now_ms);
                    let was_there = all.iter().any(|(other, ..)| *other == name);
                    if at_ms >= forgotten_ms && (
                        was_there || value.is_some() || said_ms.is_some()
                    ) {
                        all.push((name, value, at_ms, is_of_page));
                    }
                    let value = value.map_or(Value::Removed, |value| Value::Text(VALUES[value]));
                    Profile::of(
                        &[
                            Property {
                                name: NAMES[name],
                                value,
                                said_ms: said_ms.unwrap_or(WHEN_APPLIED),
                                is_of_page
                            }
                        ]
                    )
                }
                Step::Forget => {
                    all.clear();
                    forgotten_ms = now_ms;
                    Profile::forgetting()
                }
            };
            let merged =
                merge(profile.as_ref(), change.bytes(), now_ms).expect("it has room");
            if let Some(merged) = merged {
                prop_assert_eq!(Profile::parse(merged.bytes()), Some(merged.clone()));
                profile = Some(merged);
            }
            prop_assert_eq!(
                merge(profile.as_ref(), change.bytes(), now_ms), Ok(None), "twice is once"
            );
            let newest = (0..3).filter_map(|name| {
                let of_name = all.iter().enumerate().filter(|(_, said)| said.0 == name);
                let (_, said) = of_name.max_by_key(
                    |(at, (_, _, at_ms, is_of_page))| (!is_of_page, *at_ms, *at)
                )?;
                Some((NAMES[name], Value::Text(VALUES[said.1?])))
            });
            prop_assert_eq!(told(profile.as_ref()), newest.collect::<Vec<_>>());
        }
    }

    #[test]
    fn arbitrary_bytes_are_never_read_as_a_profile(
        bytes in vec(any::<u8>(), 0..200), at in 0..60usize, bit in 0..8u8
    ) {
        let _ = (Profile::parse(&bytes), ProfileChanges::parse(&bytes));
        let profile =
            Profile::of(&[text("city", "London", 5), removed("plan", 2), text("seats", "3", 9)]);
        let mut changed = profile.bytes().to_vec();
        let at = at % changed.len();
        changed[at] ^= 1 << bit;
        if let Some(other) = Profile::parse(&changed) {
            prop_assert!(other != profile && other.properties().count() <= 3);
        }
        let mut changes = ChangesBuilder::new("acme", 7);
        changes.push(1, &profile);
        let changes = changes.finish();
        for end in 0..changes.len() {
            prop_assert_eq!(ProfileChanges::parse(&changes[..end]), None);
        }
    }
}

/// Data in this format exists in logs and on disks. Never edit the golden data.
#[test]
fn version_1_is_still_read_and_written() {
    let seats =
        Property { value: Value::Json("3"), is_of_page: true, ..text("seats", "", 1_000 - 200) };
    let profile = Profile::of(&[removed("city", 1_000), text("plan", "pro", 999), seats]);
    let parts: [&[u8]; 4] = [
        &1_000i64.to_le_bytes(),
        b"\x04city\x00\x00\x00",
        b"\x04plan\x01\x01\x03pro",
        b"\x05seats\x82\xc8\x01\x013",
    ];
    assert_eq!(profile.bytes(), parts.concat());
    let mut changes = ChangesBuilder::new("acme", 1 << 33);
    changes.push(0x0102, &profile);
    let bytes = changes.finish();
    let header: [&[u8]; 4] = [
        b"TMPF\x01\0\0\0",
        b"\0\0\0\0\x02\0\0\0",
        b"\x01\0\0\0\x04\0\0\0acme",
        b"\x02\x01\0\0\0\0\0\0",
    ];
    assert_eq!(
        bytes,
        [header.concat(), (profile.bytes().len() as u32).to_le_bytes().to_vec(), parts.concat()]
            .concat()
    );
    let read = ProfileChanges {
        tenant: "acme",
        room_bytes: 1 << 33,
        pages_give_way: false,
        people: vec![(0x0102, profile.bytes())],
    };
    assert_eq!(ProfileChanges::parse(&bytes), Some(read));
}

#[test]
fn a_full_profile_does_not_change_until_something_is_removed() {
    let names: Vec<String> = (0..=PROFILE_PROPERTIES_MAX).map(|n| format!("p{n:02}")).collect();
    let all: Vec<Property<'_>> =
        names.iter().map(|name| Property { name, ..text("", "x", 1) }).collect();
    let (last, first) = all.split_last().expect("some");
    let full =
        merge(None, Profile::of(first).bytes(), NOW_MS).expect("it fits").expect("it is new");
    let one_more = Profile::of(&[*last]);
    assert_eq!(merge(Some(&full), one_more.bytes(), NOW_MS), Err(ProfileFull::Properties));
    let smaller = merge(Some(&full), Profile::of(&[removed("p00", 2)]).bytes(), NOW_MS)
        .expect("it fits")
        .expect("it is new");
    let again =
        merge(Some(&smaller), one_more.bytes(), NOW_MS).expect("it fits").expect("it is new");
    assert_eq!(again.values().count(), PROFILE_PROPERTIES_MAX);

    let long = "x".repeat(1_000);
    let wide: Vec<Property<'_>> = all[..8]
        .iter()
        .map(|property| Property { value: Value::Text(&long), ..*property })
        .collect();
    let wide =
        merge(None, Profile::of(&wide).bytes(), NOW_MS).expect("it fits").expect("it is new");
    let other = Profile::of(&[Property {
        name: "q",
        value: Value::Text(&long),
        said_ms: 1,
        is_of_page: false,
    }]);
    assert_eq!(merge(Some(&wide), other.bytes(), NOW_MS), Err(ProfileFull::Bytes));
}

#[test]
fn removals_are_remembered_while_older_changes_may_arrive() {
    let known = Profile::of(&[text("city", "London", NOW_MS), text("plan", "pro", NOW_MS)]);
    let without =
        merge(Some(&known), Profile::of(&[removed("plan", NOW_MS + 1)]).bytes(), NOW_MS + 1);
    let without = without.expect("it fits").expect("it is new");
    let late = Profile::of(&[text("plan", "free", NOW_MS)]);
    assert_eq!(merge(Some(&without), late.bytes(), NOW_MS + MARK_MS), Ok(None));
    let moved = Profile::of(&[text("city", "Rome", WHEN_APPLIED)]);
    let later = merge(Some(&without), moved.bytes(), NOW_MS + 1 + MARK_MS)
        .expect("it fits")
        .expect("it is new");
    assert_eq!(later.properties().map(|property| property.name).collect::<Vec<_>>(), ["city"]);
    assert!(!format!("{later:?}").contains("Rome"), "logs show no values");
}

#[test]
fn a_page_can_neither_block_nor_undo_what_a_server_says() {
    let names: Vec<String> = (1..PROFILE_PROPERTIES_MAX).map(|n| format!("x{n:02}")).collect();
    let long = "x".repeat(122);
    let of_page = |value| -> Vec<Property<'_>> {
        let said = |name| Property { name, value, said_ms: NOW_MS, is_of_page: true };
        names.iter().map(|name| said(name)).collect()
    };
    let hacked = [Property { is_of_page: true, ..text("plan", "hacked", NOW_MS) }];
    for pages_give_way in [false, true] {
        let after = |changes: &[&[Property<'_>]]| {
            changes.iter().fold(None, |known: Option<Profile>, change| {
                let change = Profile::of(change);
                let merged = Profile::merge(known.as_ref(), change.bytes(), NOW_MS, pages_give_way);
                merged.unwrap_or_default().or(known)
            })
        };
        let (free, paid) = ([text("plan", "free", NOW_MS)], "pro".repeat(40));
        let more = [text("city", "Rome", NOW_MS), text("plan", "pro", NOW_MS)];
        let longer = [Property { value: Value::Text(&paid), ..free[0] }];
        for (filling, change) in [("", &more[..]), (&long, &longer)] {
            let profile = after(&[&free, &of_page(Value::Text(filling)), change]).unwrap();
            assert_eq!(profile.get("plan") != Some(Value::Text("free")), pages_give_way);
            assert!(profile.values().count() > 60, "no more is dropped than has to be");
        }
        let without = [text("city", "Rome", NOW_MS), removed("plan", NOW_MS)];
        let profile = after(&[&without, &of_page(Value::Removed), &hacked]).unwrap();
        assert_eq!(profile.get("plan").is_none(), pages_give_way);
    }
}
