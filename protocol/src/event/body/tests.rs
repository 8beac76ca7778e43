use proptest::prelude::*;

use super::*;
use crate::event::RejectCode as Code;
use crate::limits::JSON_DEPTH_MAX;

const LIMITS: BodyLimits = BodyLimits {
    events_max: 100,
    event_bytes_max: 64,
    decoded_bytes_max: 1 << 20,
    depth: JSON_DEPTH_MAX,
};

/// The name of an accepted event, or the error code and stored bytes of a rejected one.
type Item = Result<String, (Code, Vec<u8>)>;

/// The results, item by item.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seen(Vec<(u32, Item)>);

impl EventSink for Seen {
    fn event(&mut self, index: u32, event: &Event<'_>) {
        self.0.push((index, Ok(event.name.to_string())));
    }

    fn reject(&mut self, index: u32, rejection: Rejection, raw: &[u8]) {
        self.0.push((index, Err((rejection.code, raw.to_vec()))));
    }
}

fn run<'c>(
    format: BodyFormat,
    limits: BodyLimits,
    chunks: impl IntoIterator<Item = &'c [u8]>,
) -> Result<(u32, Seen), Problem> {
    let (mut parser, mut seen) = (BodyParser::new(format, limits), Seen::default());
    for chunk in chunks {
        parser.feed(chunk, &mut seen)?;
    }
    Ok((parser.finish(&mut seen)?, seen))
}

fn whole(format: BodyFormat, body: impl AsRef<[u8]>) -> Result<(u32, Seen), Problem> {
    run(format, LIMITS, [body.as_ref()])
}

/// One letter per item: the name of the event, or the capital initial of its rejection.
fn outline(seen: &Seen) -> String {
    let letter = |(_, item): &(u32, Item)| match item {
        Ok(name) => name.clone(),
        Err((code, _)) => format!("<{}>", code.as_str()),
    };
    assert!(
        seen.0.iter().enumerate().all(|(i, (index, _))| *index == i as u32),
        "in order, none twice: {seen:?}"
    );
    seen.0.iter().map(letter).collect()
}

fn outcome(format: BodyFormat, body: &str) -> Result<String, (ErrorCode, String)> {
    whole(format, body)
        .map(|(n, seen)| (assert_eq!(n as usize, seen.0.len()), outline(&seen)).1)
        .map_err(|p| (p.code, p.detail))
}

#[test]
fn events_come_as_an_array_an_object_or_lines() {
    use BodyFormat::{Json, NdJson};
    let bom = '\u{feff}';
    assert_eq!(outcome(Json, r#"[{"event":"a"},{"event":"b"}]"#).as_deref(), Ok("ab"));
    assert_eq!(
        outcome(Json, &format!("{bom} \r\n[ {{\"event\":\"a\"}}\t, {{\"event\":\"b\"}} ] \n"))
            .as_deref(),
        Ok("ab")
    );
    assert_eq!(outcome(Json, r#" {"event":"a"} "#).as_deref(), Ok("a"));
    assert_eq!(outcome(Json, " [ ] ").as_deref(), Ok(""));
    assert_eq!(
        outcome(NdJson, &format!("{bom}\r\n{{\"event\":\"a\"}}\r\n\n  \n {{\"event\":\"b\"}} "))
            .as_deref(),
        Ok("ab")
    );
}

#[test]
fn bad_items_are_rejected_one_by_one() {
    use BodyFormat::{Json, NdJson};
    let deep = format!("{{\"event\":\"e\",\"x\":{}{}}}", "[".repeat(70), "]".repeat(70));
    let limits = BodyLimits { event_bytes_max: 1_000, ..LIMITS };
    let array = format!(
        r#"[42,{{"event":"a"}},null,"x, ]",[{{}}],{{}},{{"event":"\ud800"}},{{"event":"e","value":1e999}},{{"event":"n","x":[NaN,"\udc00"]}},{deep},{{"\u0065vent":"b"}}]"#
    );
    let (count, seen) = run(Json, limits, [array.as_bytes()]).expect("the array is well-formed");
    let expected = "<not_an_object>a<not_an_object><not_an_object><not_an_object><missing_field>\u{fffd}en<too_deep>b";
    assert_eq!((count, outline(&seen).as_str()), (11, expected));
    assert_eq!(seen.0[3].1, Err((Code::NotAnObject, br#""x, ]""#.to_vec())), "kept as sent");

    let lines = b"{\"event\":\"a\"}\nnope\n{\"event\":\"b\"\n\xff\n[]\n{\"event\":\"c\"} {}\n{\"event\":\"d\"}";
    let (_, seen) = whole(NdJson, lines).expect("lines stand alone");
    assert_eq!(outline(&seen), "a<bad_json><bad_json><bad_json><not_an_object><bad_json>d");
    assert_eq!(seen.0[3].1, Err((Code::BadJson, b"\xff".to_vec())));
    assert_eq!(outcome(Json, "42").as_deref(), Ok("<not_an_object>"));
    assert_eq!(outcome(Json, " \"x\" ").as_deref(), Ok("<not_an_object>"));
}

#[test]
fn an_invalid_value_is_dropped_alone_and_reported_with_its_event() {
    #[derive(Default)]
    struct Told(Vec<String>);
    impl EventSink for Told {
        fn event(&mut self, index: u32, event: &Event<'_>) {
            self.0.push(format!("{index} {} {:?}", event.name, event.value));
        }

        fn repaired(&mut self, index: u32, detail: &'static str) {
            self.0.push(format!("{index} {}", detail.split(' ').next().unwrap_or_default()));
        }

        fn reject(&mut self, index: u32, rejection: Rejection, raw: &[u8]) {
            self.0.push(format!(
                "{index} {} {}",
                rejection.code.as_str(),
                String::from_utf8_lossy(raw)
            ));
        }
    }
    let events = [
        r#"{"event":"a","value":2}"#,
        r#"{"event":"b","value":NaN}"#,
        r#"{"event":"c\ud83c","value":1}"#,
        r#"{"value":Infinity}"#,
        r#"{"event":"d","value":"abc"}"#,
    ];
    let expected = [
        "0 a Some(2.0)",
        "1 a",
        "1 b None",
        "2 half",
        "2 c\u{fffd} Some(1.0)",
        r#"3 missing_field {"value":Infinity}"#,
        "4 `value`",
        "4 d None",
    ];
    for (format, body) in [
        (BodyFormat::Json, format!("[{}]", events.join(","))),
        (BodyFormat::NdJson, events.join("\n")),
    ] {
        let (mut parser, mut told) = (BodyParser::new(format, LIMITS), Told::default());
        parser.feed(body.as_bytes(), &mut told).expect("taken");
        assert_eq!(
            (parser.finish(&mut told), told.0),
            (Ok(5), expected.map(str::to_owned).to_vec()),
            "{format:?}"
        );
    }
}

#[test]
fn text_is_one_json_value_or_one_event_per_line() {
    use BodyFormat::Text;
    for (body, events) in [
        ("{\"event\":\"a\"}", "a"),
        ("\u{feff}\r\n {\"event\":\"a\"} \r\n{\"event\":\"b\"}\n\n{\"event\":\"c\"}", "abc"),
        ("{\"event\":\"a\"}\nnope\n{\"event\":\"b\"}", "a<bad_json>b"),
        ("{\n  \"event\": \"a\"\n}\n", "a"),
        ("[{\"event\":\"a\"},\n{\"event\":\"b\"}]", "ab"),
    ] {
        assert_eq!(outcome(Text, body).as_deref(), Ok(events), "{body}");
        assert_eq!(run(Text, LIMITS, body.as_bytes().chunks(1)), whole(Text, body), "{body}");
    }
    assert_eq!(outcome(Text, " \n").expect_err("nothing").0, ErrorCode::EmptyBody);
    assert_eq!(
        outcome(Text, "{\"event\":\"a\"}{\"event\":\"b\"}")
            .expect_err("on one line")
            .1
            .split(':')
            .next(),
        Some("byte 13")
    );
}

#[test]
fn errors_suggest_which_format_a_body_probably_has() {
    let utf16: Vec<u8> = "[{\"event\":\"a\"}]".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (body, word) in [
        (&b"event,time\na,2026"[..], "CSV"),
        (b"\"event\";\"time\"\r\n", "CSV"),
        (&utf16, "UTF-16"),
        (b"\x1f\x8b\x08\0\0", "gzip"),
        (b"{'event':'a'}", "json.dumps"),
    ] {
        let detail = whole(BodyFormat::Json, body).expect_err("no JSON").detail;
        assert!(detail.contains(word), "{word}: {detail}");
        assert_eq!(
            run(BodyFormat::Json, LIMITS, body.chunks(1)).expect_err("no JSON").detail,
            detail
        );
    }
}

#[test]
fn the_position_of_invalid_utf_8_refers_to_the_stored_text() {
    #[derive(Default)]
    struct Details(Vec<String>);
    impl EventSink for Details {
        fn event(&mut self, _: u32, _: &Event<'_>) {}

        fn reject(&mut self, _: u32, rejection: Rejection, raw: &[u8]) {
            self.0.push(format!("{} of {}", rejection.detail, raw.len()));
        }
    }
    let body = b" \t{\"event\":\"\xff\"}\n";
    for size in 1..=body.len() {
        let (mut parser, mut details) =
            (BodyParser::new(BodyFormat::NdJson, LIMITS), Details::default());
        body.chunks(size).for_each(|chunk| parser.feed(chunk, &mut details).expect("taken"));
        assert_eq!(parser.finish(&mut details), Ok(1));
        assert_eq!(details.0, ["byte 10: not UTF-8 of 13"], "by {size}");
    }
}

#[test]
fn a_broken_array_is_refused_completely_with_the_position() {
    use BodyFormat::Json;
    for (body, place) in [
        (r#"[{"event":"a"} {"event":"b"}]"#, "byte 15: expected `,` or `]`"),
        (r#"[{"event":"a"},]"#, "byte 15: expected a value"),
        (r#"[,]"#, "byte 1: expected a value"),
        (r#"[{"event":"a"}"#, "byte 14: the body ends within the array"),
        (r#"[{"event":"a""#, "byte 13: the body ends within the item that begins at byte 1"),
        (r#"[{"event":"a"}] x"#, "byte 16: trailing characters"),
        (r#"{"event":"a"}]"#, "byte 13: trailing characters"),
        (r#"[{"event":tru}]"#, "byte 13: expected ident, in the event at index 0"),
        (r#"[nope,{'event':'a'}]"#, "byte 2: expected ident, in the event at index 0"),
        (
            r#"[{"event":"a"},{"event":"b,"x":1},{"event":"c"}]"#,
            "byte 48: the body ends within the item that begins at byte 15",
        ),
        (
            r#"[{"event":"a"},{"event":"b","x":[1},{"event":"c"}]"#,
            "byte 34: expected `,` or `]`, in the event at index 1",
        ),
        ("hello", "byte 0: expected value"),
    ] {
        assert_eq!(outcome(Json, body), Err((ErrorCode::BadJson, place.to_owned())), "{body}");
    }
    let lines = outcome(Json, "{\"event\":\"a\"}\n{\"event\":\"b\"}")
        .expect_err("lines are not one JSON text");
    assert!(lines.1.contains("byte 14") && lines.1.contains("application/x-ndjson"), "{lines:?}");
    for bytes in [&b"[{\"event\":\"\xff\"}]"[..], b"[\xff]", b"\xff", b"[{\"event\":\"a\"}]\xc3"] {
        assert_eq!(whole(Json, bytes).expect_err("not UTF-8").code, ErrorCode::BadJson);
    }
}

#[test]
fn an_invalid_item_is_refused_alone_if_its_end_is_certain() {
    use BodyFormat::Json;
    for (body, expected) in [
        (r#"[{"event":"a"},{"event":"b","value":nope},{"event":"c"}]"#, "a<bad_json>c"),
        (r#"[{"event":"a"},nope,{'event':'b'},{"event":"c",}]"#, "a<bad_json><bad_json><bad_json>"),
        ("[{\"event\":\"a\"},é]", "a<bad_json>"),
        ("[{\"event\":\"one\ntwo\"},{\"event\":\"b\"}]", "<bad_json>b"),
        (r#"[{"event":"a","x":NaN},{"event":-Infinity,"x":tru}]"#, "a<bad_json>"),
    ] {
        assert_eq!(outcome(Json, body).as_deref(), Ok(expected), "{body}");
        assert_eq!(run(Json, LIMITS, body.as_bytes().chunks(1)), whole(Json, body), "{body}");
    }
    let latin1 = b"[{\"event\":\"a\"},{\"event\":\"caf\xe9\"},{\"event\":\"b\"}]";
    let (_, seen) = whole(Json, latin1).expect("the others count");
    assert_eq!(
        (outline(&seen).as_str(), &seen.0[1].1),
        ("a<bad_json>b", &Err((Code::BadJson, latin1[15..31].to_vec())))
    );
}

#[test]
fn items_bytes_and_the_decoded_body_are_limited() {
    use BodyFormat::{Json, NdJson};
    let limits = BodyLimits { events_max: 2, ..LIMITS };
    for (format, two, three) in [(Json, "[1,2]", "[1,2,3]"), (NdJson, "1\n2\n\n", "1\n2\n3\n")] {
        assert_eq!(run(format, limits, [two.as_bytes()]).expect("within the limit").0, 2);
        let problem = run(format, limits, [three.as_bytes()]).expect_err("one too many");
        assert_eq!((problem.code, problem.limit), (ErrorCode::TooManyEvents, Some(2)));
        let limits = BodyLimits { decoded_bytes_max: two.len() as u64, ..LIMITS };
        assert!(run(format, limits, two.as_bytes().chunks(2)).is_ok());
        let problem = run(format, limits, three.as_bytes().chunks(2)).expect_err("too long");
        assert_eq!(
            (problem.code, problem.limit),
            (ErrorCode::BodyTooLarge, Some(two.len() as u64))
        );
    }
    for format in [Json, NdJson] {
        for empty in ["", " \r\n\n", "\u{feff}"] {
            assert_eq!(whole(format, empty).expect_err("empty").code, ErrorCode::EmptyBody);
        }
    }
}

#[test]
fn the_beginning_of_a_too_large_item_is_kept() {
    use BodyFormat::{Json, NdJson};
    let limits = BodyLimits { event_bytes_max: 5_000, decoded_bytes_max: u64::MAX, ..LIMITS };
    let exact = |bytes: usize| format!(r#"{{"event":"x","p":"{}"}}"#, "]".repeat(bytes - 20));
    let (fits, over, huge) = (exact(5_000), exact(5_001), exact(1_000_000));
    assert_eq!(fits.len(), 5_000);
    for (format, body) in [
        (Json, format!("[{fits},{over},{huge},{fits}]")),
        (NdJson, format!("{fits}\n{over}\n{huge}\r\n{fits}")),
        (NdJson, format!("{fits}\r\n{over}\r\n{huge}\n{fits}\r\n")),
    ] {
        for size in [usize::MAX, 4_096, 1_000] {
            let (_, seen) =
                run(format, limits, body.as_bytes().chunks(size)).expect("others go on");
            assert_eq!(outline(&seen), "x<too_large><too_large>x", "{format:?} by {size}");
            assert_eq!(
                seen.0[2].1,
                Err((Code::TooLarge, huge.as_bytes()[..REJECTED_BYTES_KEPT].to_vec()))
            );
        }
    }
}

#[test]
fn bytes_carried_over_between_chunks_are_limited() {
    let limits = BodyLimits { event_bytes_max: 1_000, decoded_bytes_max: u64::MAX, ..LIMITS };
    for (format, begin) in [
        (BodyFormat::Json, &b"[{\"x\":\""[..]),
        (BodyFormat::NdJson, b"{\"x\":\""),
        (BodyFormat::Text, b"{\"x\":\""),
    ] {
        let (mut parser, mut seen) = (BodyParser::new(format, limits), Seen::default());
        parser.feed(begin, &mut seen).expect("begun");
        for _ in 0..100 {
            parser.feed(&[b'x'; 999], &mut seen).expect("goes on");
            let carried = match &parser.splitter {
                Splitter::Array(array) => array.carried_bytes(),
                Splitter::Lines(lines) => lines.carried_bytes(),
                Splitter::Text(first) => first.held.capacity(),
                Splitter::Ended => 0,
            };
            assert!(carried <= 2 * 1_002, "{carried}");
        }
    }
}

/// Items and separators, mostly well-formed.
fn body() -> impl Strategy<Value = (BodyFormat, Vec<u8>)> {
    let item = prop_oneof![
        6 => "[a-cé🦀]{1,3}".prop_map(|name| format!(r#"{{"event":"{name}"}}"#)),
        2 => "[a-c]{0,2}".prop_map(
            |text| format!(r#"{{"event":"e", "p":["{text}\"]}}",{{}}, -1.5 , "é\\"]}}"#)
        ),
        1 => Just(r#"{"event":"e","\u0070":[[[[[[[[]]]]]]]]}"#.to_owned()),
        1 => (50usize..80).prop_map(|n| format!(r#"{{"event":"{}"}}"#, "n".repeat(n - 12))),
        1 => proptest::sample::select(&["42", "null", "\"a,b\"", "[{},\"]\"]", "{}", "true"][..])
            .prop_map(str::to_owned),
        1 => (60usize..70).prop_map(|n| "7".repeat(n)),
    ];
    let odd = proptest::sample::select(
        &[
            "",
            "",
            "",
            "",
            "",
            "",
            "nope",
            "{]",
            "\"",
            "}",
            "]",
            ",",
            "{\"event\":\"\\ud800\"}",
            "{\"event\":\"a\"}x",
        ][..],
    );
    let space = proptest::sample::select(&["", "", " ", "\t", " \r\n", "\u{feff}"][..]);
    let items = proptest::collection::vec((item, odd, space), 0..8);
    let format =
        prop_oneof![Just(BodyFormat::Json), Just(BodyFormat::NdJson), Just(BodyFormat::Text)];
    let damage = proptest::option::weighted(0.15, any::<(u16, u8)>());
    (format, items, any::<bool>(), damage).prop_map(|(format, items, with_bom, damage)| {
        let is_list = format == BodyFormat::Json || (format == BodyFormat::Text && with_bom);
        let between = if is_list { "," } else { "\n" };
        let items: Vec<String> = items
            .iter()
            .enumerate()
            .map(|(i, (item, odd, space))| {
                format!("{item}{}{space}", if i % 3 == 2 { odd } else { &"" })
            })
            .collect();
        let mut text = items.join(between);
        if is_list {
            text = format!("[{text}]");
        }
        let mut bytes = if with_bom { format!("\u{feff}{text}") } else { text }.into_bytes();
        if let (Some((at, byte)), false) = (damage, bytes.is_empty()) {
            let at = usize::from(at) % bytes.len();
            bytes[at] = byte;
        }
        (format, bytes)
    })
}

/// A simple implementation that reads line by line, with everything in memory.
fn naive_lines(body: &[u8]) -> String {
    let body = body.strip_prefix(BOM).unwrap_or(body);
    let mut out = String::new();
    for line in body.split(|&b| b == b'\n') {
        let start = line.iter().position(|b| !b" \t\r".contains(b)).unwrap_or(line.len());
        let line = &line[start..];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if !line.is_empty() {
            out += &match std::str::from_utf8(line) {
                _ if line.len() > LIMITS.event_bytes_max => "<too_large>".to_owned(),
                Err(_) => "<bad_json>".to_owned(),
                Ok(text) => naive_event(text),
            };
        }
    }
    out
}

fn naive_event(text: &str) -> String {
    let sanitized = crate::event::parse::sanitize(text).map(|sanitized| sanitized.text);
    match crate::event::parse::parse_event(sanitized.as_deref().unwrap_or(text)) {
        Ok(event) => event.name.into_owned(),
        Err(rejection) => format!("<{}>", rejection.code.as_str()),
    }
}

/// A simple implementation with serde_json. `None` if the body is not an array.
fn naive_array(body: &[u8]) -> Option<String> {
    let body = std::str::from_utf8(body.strip_prefix(BOM).unwrap_or(body)).ok()?;
    let items: Vec<&serde_json::value::RawValue> = serde_json::from_str(body).ok()?;
    let outcome = |item: &str| {
        if item.len() > LIMITS.event_bytes_max {
            "<too_large>".to_owned()
        } else {
            naive_event(item)
        }
    };
    Some(items.iter().map(|item| outcome(item.get())).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    #[test]
    fn bodies_are_split_like_by_a_naive_parser((format, body) in body()) {
        let ours = whole(format, &body);
        match format {
            BodyFormat::NdJson => match ours {
                Ok((_, seen)) => prop_assert_eq!(outline(&seen), naive_lines(&body)),
                Err(problem) => {
                    prop_assert_eq!(problem.code, ErrorCode::EmptyBody);
                    prop_assert_eq!(naive_lines(&body), "");
                }
            },
            // The detection of the format has its own tests.
            BodyFormat::Text => {}
            BodyFormat::Json => match (ours, naive_array(&body)) {
                (Ok((_, seen)), Some(expected)) => prop_assert_eq!(outline(&seen), expected),
                // The parsers may disagree in three cases: an item is too large, so its content is
                // not checked; only an invalid item is rejected; or the body is a single item and
                // not an array.
                (Ok((_, seen)), None) => {
                    let outline = outline(&seen);
                    prop_assert!(
                        outline.contains("<too_large>") || outline.contains("<bad_json>")
                            || seen.0.len() <= 1,
                        "{:?}",
                        seen
                    );
                }
                (Err(problem), expected) => prop_assert!(
                    expected.is_none(), "{:?}, expected {:?}", problem, expected
                ),
            },
        }
    }

    #[test]
    fn chunk_borders_within_a_body_do_not_matter(
        (format, body) in body(), cuts in proptest::collection::vec(0usize..40, 0..60)
    ) {
        let expected = whole(format, &body);
        let mut chunks = Vec::new();
        let mut rest = &body[..];
        for cut in cuts {
            let (chunk, tail) = rest.split_at(cut.min(rest.len()));
            chunks.push(chunk);
            rest = tail;
        }
        chunks.push(rest);
        prop_assert_eq!(run(format, LIMITS, chunks), expected.clone());
        prop_assert_eq!(run(format, LIMITS, body.chunks(1)), expected);
    }
}
