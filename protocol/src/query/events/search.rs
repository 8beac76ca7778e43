//! Decides whether an event contains a searched text.
//!
//! The JSON of an event cannot be searched as it is: Parquet files rebuild it with other spacing,
//! escapes and order of members. So an event is read as a set of *entries*: the text of each field,
//! and `name:value` for each property, without quotes, spacing and escapes. An event matches if the
//! text occurs in one entry. A text that was pasted from JSON is also read as entries itself, and
//! matches if each of them occurs in an entry of the event. Case is ignored.

use memchr::memmem::Finder;

use crate::event::Event;

/// Ends an entry. No UTF-8 text contains this byte, so no match spans two entries.
const END: u8 = 0xFF;
/// The characters that give JSON its structure.
const MARKS: [char; 7] = ['"', ':', ',', '{', '}', '[', ']'];

/// A text to search for in many events.
pub(super) struct Search {
    literal: Finder<'static>,
    /// The entries of the text if it looks like JSON, or else none.
    pasted: Vec<Finder<'static>>,
    /// Whether the text can only occur within one name or value of any JSON.
    is_plain: bool,
    /// The entries of the last event.
    entries: Vec<u8>,
}

impl Search {
    pub fn new(text: &str) -> Self {
        let (mut literal, mut flat) = (Vec::new(), Vec::new());
        put(text, &mut literal);
        // Whoever selects `"status": 500` easily misses the first quote.
        let lacks_quote = text
            .split_once('"')
            .is_some_and(|(name, rest)| !name.is_empty() && rest.starts_with(':'));
        flatten(&format!("{}{text}", if lacks_quote { "\"" } else { "" }), &mut flat);
        let entries = || flat.split(|byte| *byte == END).filter(|entry| !entry.is_empty());
        // `/users/{id}` and `one, two` are meant literally.
        let is_pasted = text.contains('"') || entries().all(|entry| entry.contains(&b':'));
        let finder = |bytes: &[u8]| Finder::new(bytes).into_owned();
        Self {
            literal: finder(&literal),
            pasted: entries().filter(|_| is_pasted).map(finder).collect(),
            is_plain: !text.contains(MARKS) && text.trim_ascii() == text,
            entries: Vec::new(),
        }
    }

    pub fn is_in(&mut self, event: &Event<'_>) -> bool {
        let out = &mut self.entries;
        out.clear();
        let ids = [&event.event_id, &event.user_id, &event.anonymous_id, &event.session_id];
        let dimensions =
            [&event.source, &event.device_type, &event.country_code, &event.schema_version];
        let fields = ids.into_iter().chain(dimensions).flatten();
        for text in std::iter::once(&event.name).chain(fields) {
            put(text, out);
            out.push(END);
        }
        match event.properties {
            // This gives the same result, and is much quicker.
            Some(json) if self.is_plain && !json.contains('\\') => put(json, out),
            Some(json) => flatten(json, out),
            None => {}
        }
        let occurs = |finder: &Finder<'_>| finder.find(&self.entries).is_some();
        occurs(&self.literal) || (!self.pasted.is_empty() && self.pasted.iter().all(occurs))
    }
}

/// Appends a text in lower case.
fn put(text: &str, out: &mut Vec<u8>) {
    if text.is_ascii() {
        return out.extend(text.bytes().map(|byte| byte.to_ascii_lowercase()));
    }
    for letter in text.chars().flat_map(char::to_lowercase) {
        // Which small sigma a capital one becomes depends on its neighbours.
        let letter = if letter == 'ς' { 'σ' } else { letter };
        out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
    }
}

/// Appends the entries of JSON, or of any part of it. The members of nested objects are entries of
/// their own, and lists keep their brackets and commas.
fn flatten(mut json: &str, out: &mut Vec<u8>) {
    // One bit for each open list (1) or object (0), the innermost in the lowest.
    let mut open = 0u64;
    while let Some(at) = json.find(MARKS) {
        put(json[..at].trim_ascii(), out);
        let mark = json.as_bytes()[at];
        json = &json[at + 1..];
        match mark {
            b'"' => json = put_quoted(json, out),
            b'{' | b'}' => out.push(END),
            b',' if open & 1 == 0 => out.push(END),
            mark => out.push(mark),
        }
        match mark {
            b'{' | b'[' => open = open << 1 | u64::from(mark == b'['),
            b'}' | b']' => open >>= 1,
            _ => {}
        }
    }
    put(json.trim_ascii(), out);
}

/// Appends the string that `json` begins with, after its opening quote. Returns what follows it.
fn put_quoted<'a>(json: &'a str, out: &mut Vec<u8>) -> &'a str {
    let mut is_escaped = false;
    let end = json.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    let (text, rest) = end.map_or((json, ""), |end| (&json[..end], &json[end + 1..]));
    let unescaped = || serde_json::from_str::<String>(&format!("\"{text}\"")).ok();
    put(text.contains('\\').then(unescaped).flatten().as_deref().unwrap_or(text), out);
    rest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The same properties, as different clients and tiers write them.
    const SPELLINGS: [&str; 3] = [
        r#"{"status":500,"msg":"Boom: ΟΔΟΣ a/b","tags":["x","y"],"user":{"id":7,"is":null}}"#,
        r#"{ "user" : {"is": null, "id": 7}, "tags": [ "x", "y" ], "msg": "Boom: ΟΔΟΣ a/b",
            "status": 500 }"#,
        r#"{"m\u0073g":"\u0042oom: ΟΔΟ\u03a3 a\/b","tags":["x","y"],"status":500,
            "user":{"id":7,"is":null}}"#,
    ];

    fn is_found(text: &str, properties: &str) -> bool {
        let event = Event { name: "call".into(), properties: Some(properties), ..Event::default() };
        Search::new(&text.to_lowercase()).is_in(&event)
    }

    #[test]
    fn what_people_paste_is_found_however_the_event_was_written() {
        let found = [
            r#""status": 500"#,
            r#""status":500,"#,
            r#"status": 500"#,
            "status:500",
            "status: 500",
            r#""msg": "boom: ο"#,
            r#""msg":"\u0042oom"#,
            r#"{"user": {"id": 7}, "status": 500}"#,
            r#""tags": ["x", "y"]"#,
            "boom: ΟΔΟΣ",
            "οδος a/b",
            "null",
            "all",
        ];
        let missed = [
            r#""status": 404"#,
            r#""status": 500, "id": 8"#,
            "500,",
            " 500",
            "500msg",
            "call\n",
            "u0042",
            "a/{id}",
            "boom, status",
            "{}",
            "\"",
        ];
        for json in SPELLINGS {
            found
                .into_iter()
                .chain(SPELLINGS)
                .for_each(|text| assert!(is_found(text, json), "{text}"));
            missed.into_iter().for_each(|text| assert!(!is_found(text, json), "{text} in {json}"));
        }
        for text in [r"c:\tmp", r#""path": "C:\\tmp""#, r#""status":404"#, r#"say "hi", 1"#] {
            let json = r#"{"path":"C:\\tmp","status":404,"a":"say \"hi\", 1\\"}"#;
            assert!(is_found(text, json), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_part_of_an_event_tells_its_spellings_apart(
            of in 0..3usize, from in 0..100usize, letters in 1..25usize
        ) {
            let text: String = SPELLINGS[of].chars().skip(from).take(letters).collect();
            let found = SPELLINGS.map(|json| is_found(&text, json));
            prop_assert_eq!(found, [found[0]; 3], "{}", text);
        }
    }
}
