//! The look-up of logins outside the range of a query.

use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::query::journeys::{StoredAnswers, WantedLinks};
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::cases::{ON, view};
use super::fleet::{Fleet, number_of, query, settings};
use super::oracle::Ask;
use crate::shard::tests::model::BASE_MS;

/// Whether logins may be missing within two days of a range of one day.
fn is_cut(fleet: &Fleet, day: i64) -> bool {
    let from_ms = BASE_MS + day * DAY_MS;
    let range = query(&Ask { from_ms, to_ms: from_ms + DAY_MS - 1, ..Ask::everything("default") });
    let wanted = WantedLinks::around(&[number_of("device1")].into(), &range);
    let asked = wanted.query("default", 2 * DAY_MS);
    let pinned = fleet.state(0).pin_journeys("default").expect("all rows are made");
    StoredAnswers(vec![Ok(pinned.find(&asked).expect("whole"))]).links(&asked).is_cut
}

#[test]
fn a_lost_login_matters_within_the_reach_but_outside_the_range_until_it_expires() {
    let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms: Some(0), ..settings(ON) });
    fleet.wait(2 * HOUR_MS);
    fleet.send(&[view(1, 0, "device1")]);
    fleet.deliver_all();
    assert!(!is_cut(&fleet, 1), "a new shard lacks nothing");
    fleet.send_as(&[view(2, 1, "user1 device1")], false);
    let days = [-3, -2, 0, 2, 3].map(|day| is_cut(&fleet, day));
    assert_eq!(days, [false, true, false, true, false]);
    fleet.tell(0, Message::Evict { before_ms: BASE_MS + DAY_MS });
    assert!(!is_cut(&fleet, 2));
}

#[test]
fn logins_from_before_rows_were_switched_on_are_missing_without_raw_events() {
    let with = |journeys| ShardSettings { retention_raw_ms: Some(0), ..settings(journeys) };
    let mut fleet = Fleet::new(1, &with(None));
    fleet.send_as(&[view(1, 0, "user1 device1")], false);
    fleet.configure(0, &with(ON));
    assert_eq!([2, 3].map(|day| is_cut(&fleet, day)), [true, false]);
}
