//! Events are joined with the profile of their user.

use super::*;
use crate::event::batch::raw_section;
use crate::event::raw::RawSection;
use crate::profile::{Property, Value};

/// A profile with these properties.
fn known(properties: &[(&str, Value<'_>)]) -> Option<Profile> {
    let properties = properties.iter().map(|&(name, value)| Property {
        name,
        value,
        said_ms: 1,
        is_of_page: false,
    });
    Some(Profile::of(&properties.collect::<Vec<_>>()))
}

/// Ada has a profile, and Bob is known to have none. The profiles of others have to be fetched.
fn joining(list: Vec<MetricDefinition>) -> BatchEncoder {
    let [ada, bob] = ["ada", "bob"].map(|id| keys().user(id));
    let ada_is = known(&[
        ("level", Value::Json("7")),
        ("plan", Value::Text("pro")),
        ("tags", Value::Json("[1]")),
    ]);
    let mut encoder = encoder(list).keeping_raw(true);
    encoder.join(Arc::new(move |person| match person {
        _ if person == ada => Some(ada_is.clone()),
        _ if person == bob => Some(None),
        _ => None,
    }));
    encoder
}

fn push_all(encoder: &mut BatchEncoder, events: &[&str]) -> Vec<Option<u64>> {
    let mut awaited = Vec::new();
    for (index, text) in events.iter().enumerate() {
        let event = parse_event(text).expect(text);
        awaited.push(encoder.awaits(&event));
        encoder.push(index as u32, &event).expect(text);
    }
    awaited
}

#[test]
fn dimensions_come_from_the_event_or_else_from_the_profile() {
    let list = vec![
        metric("plans", &["buy"], &["user.plan"], "value", &[]),
        metric("pros", &["buy"], &["user.level", "user.tags"], "value", &["user.plan:pro"]),
    ];
    let mut encoder = joining(list);
    let events = [
        r#"{"event":"buy","user_id":"ada"}"#,
        r#"{"event":"buy","user_id":"ada","properties":{"user.plan":"free"}}"#,
        r#"{"event":"buy","user_id":"bob"}"#,
        r#"{"event":"buy","anonymous_id":"ada"}"#,
        r#"{"event":"view","user_id":"cleo"}"#,
    ];
    assert_eq!(push_all(&mut encoder, &events), [None; 5]);
    let encoded = encoder.finish();
    assert_eq!(
        rows(&encoded).1.into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
        ["0 plans|-", "0 plans|-", "0 plans|free", "0 plans|pro", "0 pros|7|-"]
    );
    assert_eq!((encoded.events, encoded.without_profile), (5, 0));
}

#[test]
fn each_profile_is_read_once_and_unreachable_ones_are_left_out() {
    let mut encoder = joining(vec![metric("plans", &["buy"], &["user.plan"], "value", &[])]);
    let [cleo, dan] = ["cleo", "dan"].map(|id| keys().user(id));
    let events = [r#"{"event":"buy","user_id":"cleo"}"#, r#"{"event":"buy","user_id":"dan"}"#]
        .map(|text| parse_event(text).expect(text));
    assert_eq!(events.each_ref().map(|event| encoder.awaits(event)), [Some(cleo), Some(dan)]);
    encoder.learn(cleo, known(&[("plan", Value::Text("team"))]).into());
    encoder.learn(dan, Known::Unreached);
    assert_eq!(events.each_ref().map(|event| encoder.awaits(event)), [None; 2]);
    (0..).zip(&events).for_each(|(index, event)| encoder.push(index, event).expect("taken"));
    let encoded = encoder.finish();
    assert_eq!(
        rows(&encoded).1.into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
        ["0 plans|-", "0 plans|team"]
    );
    assert_eq!((encoded.events, encoded.without_profile), (2, 1));
}

#[test]
fn profiles_are_not_read_if_no_metric_uses_them() {
    let mut encoder = encoder(vec![metric("plans", &["buy"], &["plan"], "value", &[])]);
    encoder.join(Arc::new(|_| panic!("nobody is to be looked up")));
    assert_eq!(push_all(&mut encoder, &[r#"{"event":"buy","user_id":"ada"}"#]), [None]);
}

#[test]
fn the_stored_event_contains_the_profile_values_that_it_was_counted_by() {
    let list =
        vec![metric("plans", &["buy"], &["user.plan", "user.level", "user.city"], "value", &[])];
    let sent = [
        (r#"{"event":"buy","user_id":"ada"}"#, Some(r#"{"user.level":7,"user.plan":"pro"}"#)),
        (
            r#"{"event":"buy","user_id":"ada","properties":{ }}"#,
            Some(r#"{ "user.level":7,"user.plan":"pro"}"#),
        ),
        (
            r#"{"event":"buy","user_id":"ada","properties":{"a":{}, "user.plan":"free"} }"#,
            Some(r#"{"a":{}, "user.plan":"free","user.level":7}"#),
        ),
        (
            r#"{"event":"buy","user_id":"ada","a":1}"#,
            Some(r#"{"a":1,"user.level":7,"user.plan":"pro"}"#),
        ),
        (r#"{"event":"buy","user_id":"bob","properties":{"a":1}}"#, Some(r#"{"a":1}"#)),
        (r#"{"event":"buy","user_id":"bob"}"#, None),
    ];
    for (event, expected) in sent {
        let mut encoder = joining(list.clone());
        push_all(&mut encoder, &[event]);
        let encoded = encoder.finish();
        let section =
            raw_section(&encoded.parts[0].1).and_then(RawSection::open).expect("it is kept");
        assert_eq!(section.rows().next().expect("one").properties, expected, "{event}");
    }
}
