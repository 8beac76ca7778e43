//! Reading properties for metric definitions.

use super::*;

fn property(name: &str) -> FieldRef {
    FieldRef::Property(name.to_owned())
}

fn text(event: &Event<'_>, field: &FieldRef) -> Option<String> {
    dimension_text(event, field).map(Cow::into_owned)
}

#[test]
fn scalars_are_returned_as_text_and_other_values_as_null() {
    let event = parse_event(
        r#"{"event":"e","value":1.50,"user_id":7,"top":"t","both":"top","device_id":"d",
            "properties":{"q":"2.5","s":"a\"b","n":1.50,"big":12345678901234567890,"b":true,"z":null,"a":[1],"o":{"s":"inner"},"both":"in","source":"prop","k\u0065y":"e","s2":1,"s2":2}}"#,
    )
    .expect("valid");
    for (name, expected) in [
        ("s", Some("a\"b")),
        ("n", Some("1.50")),
        ("big", Some("12345678901234567890")),
        ("b", Some("true")),
        ("z", None),
        ("a", None),
        ("o", None),
        ("missing", None),
        ("top", Some("t")),
        ("both", Some("in")),
        ("device_id", Some("d")),
        ("source", Some("prop")),
        ("key", Some("e")),
        ("s2", Some("2")),
        ("event", None),
        ("user_id", None),
    ] {
        assert_eq!(text(&event, &property(name)).as_deref(), expected, "{name}");
    }
    assert_eq!(text(&event, &FieldRef::Event).as_deref(), Some("e"));
    assert_eq!(text(&event, &FieldRef::UserId).as_deref(), Some("7"));
    assert_eq!(text(&event, &FieldRef::Value).as_deref(), Some("1.50"));
    assert_eq!(text(&event, &FieldRef::Source), None);
    assert_eq!(number(&event, &property("n")), Some(1.5));
    assert_eq!(number(&event, &property("s")), None);
    assert_eq!(number(&event, &property("q")), Some(2.5), "in quotes");
    assert_eq!(number(&event, &property("b")), None);
    assert_eq!(number(&event, &FieldRef::Value), Some(1.5));
    assert_eq!(number(&event, &FieldRef::Event), None);
}

#[test]
fn a_property_too_long_for_a_dimension_counts_as_other() {
    let raw = format!(
        r#"{{"event":"e","properties":{{"p":"{}"}}}}"#,
        "x".repeat(DIMENSION_BYTES_MAX + 1)
    );
    let event = parse_event(&raw).expect("long properties are fine as such");
    assert_eq!(text(&event, &property("p")).as_deref(), Some(OTHER));
}

proptest! {
    /// Compares a single pass for all names with a map of each object.
    #[test]
    fn one_pass_finds_the_same_members_as_a_map(
        inner in proptest::collection::vec(("[a-d]{1,2}", -9i32..9), 0..8),
        top in proptest::collection::vec(("[a-d]{1,2}", -9i32..9), 0..8),
    ) {
        let members = |list: &[(String, i32)]| list.iter()
            .map(|(k, v)| format!("\"{k}\":{v}"))
            .collect::<Vec<_>>().join(",");
        let raw = format!(
            "{{\"event\":\"e\",\"properties\":{{{}}}{}{}}}",
            members(&inner),
            if top.is_empty() { "" } else { "," },
            members(&top)
        );
        let event = parse_event(&raw).expect("valid");
        let names: Vec<String> = ["a", "b", "ab", "cc", "d", "dd"].map(str::to_owned).to_vec();
        let mut reader = PropertyReader::default();
        reader.read(&names, &event);
        for (i, name) in names.iter().enumerate() {
            let last = |list: &[(String, i32)]| list.iter()
                .rev()
                .find(|(k, _)| k == name)
                .map(|(_, v)| *v);
            let expected = last(&inner).or_else(|| last(&top));
            prop_assert_eq!(reader.number(i, &event), expected.map(f64::from));
            prop_assert_eq!(
                reader.text(i, &event).map(Cow::into_owned), expected.map(|v| v.to_string())
            );
        }
    }

    /// Uses names and values that resemble each other, or JSON punctuation, or nothing special.
    #[test]
    fn looking_up_names_equals_reading_all_members(
        members in proptest::collection::vec((0..8usize, 0..14usize, 0..2usize), 0..7),
        asked in proptest::collection::btree_set(0..8usize, 1..4),
    ) {
        const NAMES: [&str; 8] = ["a", "b", ":", ",", ":b", "a,b", "\u{fc}", "a\"b"];
        const VALUES: [&str; 14] = [
            "\"a\"",
            "\"b\"",
            "\":\"",
            "\":b\"",
            "\"\"",
            "-1.5e3",
            "true",
            "null",
            "[\"a\",\"b\"]",
            "[]",
            "{\"a\":7}",
            "\"{\"",
            "\"\\\"a\\\":1\"",
            "\"\u{fc}\"",
        ];
        let space = ["", " "];
        let member = |&(name, value, spaces): &(usize, usize, usize)| {
            let (name, space) =
                (serde_json::to_string(NAMES[name]).expect("a text"), space[spaces]);
            format!("{name}{space}:{space}{}", VALUES[value])
        };
        let raw = format!(
            r#"{{"event":"e","properties":{{{}}}}}"#,
            members.iter().map(member).collect::<Vec<_>>().join(",")
        );
        let event = parse_event(&raw).expect("valid");
        let names: Vec<String> = asked.into_iter().map(|name| NAMES[name].to_owned()).collect();
        let (mut passed, mut looked) = (PropertyReader::default(), PropertyReader::default());
        passed.read(&names, &event);
        looked.look_for(&PropertyNames::new(names.clone()), &event);
        for (i, name) in names.iter().enumerate() {
            prop_assert_eq!(looked.text(i, &event), passed.text(i, &event), "{} in {}", name, raw);
            prop_assert_eq!(
                looked.number(i, &event), passed.number(i, &event), "{} in {}", name, raw
            );
        }
    }
}
