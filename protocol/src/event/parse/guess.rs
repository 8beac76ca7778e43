//! Guesses the format of input that is not an event, for the error message.

/// Number of leading bytes that are enough for a guess.
pub const GUESS_BYTES: usize = 64;

/// Guesses the format from the beginning of a body, line or file. Returns `None` if there is no
/// good guess.
#[cold]
pub fn guess(start: &[u8]) -> Option<&'static str> {
    let start = &start[..start.len().min(GUESS_BYTES)];
    match start {
        [0x1F, 0x8B, ..] => {
            return Some("this is gzip: send it with `Content-Encoding: gzip`, compressed once");
        }
        [0x28, 0xB5, 0x2F, 0xFD, ..] => {
            return Some("this is zstd: send it with `Content-Encoding: zstd`, compressed once");
        }
        [0x04, 0x22, 0x4D, 0x18, ..] => {
            return Some("this is lz4: send it with `Content-Encoding: lz4`, compressed once");
        }
        [b'P', b'K', 3, 4, ..] => return Some("this is a zip file: send its content"),
        [b'P', b'A', b'R', b'1', ..] => return Some("this is Parquet: send JSON"),
        [0, 0, 0, ..] => {
            return Some(
                "this begins with a schema number, as Avro and Protobuf do in Kafka: send JSON",
            );
        }
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [0, 1..=0x7F, ..] | [1..=0x7F, 0, ..] => {
            return Some("this is UTF-16: send UTF-8");
        }
        _ => {}
    }
    let text = start.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(start).trim_ascii_start();
    let line = text.split(|&b| b == b'\n').next().unwrap_or_default().trim_ascii_end();
    let has = |byte: u8| line.contains(&byte);
    match line {
        [b'<', ..] => Some("this looks like XML or HTML: send JSON"),
        [b'{', rest @ ..] if rest.trim_ascii_start().starts_with(b"'") => {
            Some("JSON needs double quotes around names and texts; in Python, use `json.dumps`")
        }
        [b'{' | b'[', ..] => None,
        _ if has(b'=') && !has(b' ') && !has(b',') => Some("this looks like a form: send JSON"),
        _ if has(b',') || has(b';') || has(b'\t') => {
            Some("this looks like CSV: send a JSON object for each row")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_formats_that_are_not_json_are_recognised() {
        let utf16: Vec<u8> =
            "{\"event\":\"a\"}".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (start, word) in [
            (&b"\x1f\x8b\x08\0"[..], "gzip"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (&utf16, "UTF-16"),
            (b"\xff\xfe{\0", "UTF-16"),
            (b"\0{\0\"", "UTF-16"),
            (b"\0\0\0\0\x07\x02", "Avro"),
            (b"event,time\npage_view,2026-01-01", "CSV"),
            (b"\xef\xbb\xbf\"event\";\"time\"\r\n", "CSV"),
            (b"event=a&value=1", "form"),
            (b"<?xml version='1.0'?>", "XML"),
            (b"{'event': 'a'}", "json.dumps"),
        ] {
            assert!(
                guess(start).is_some_and(|said| said.contains(word)),
                "{word}: {:?}",
                guess(start)
            );
        }
        for start in [&b""[..], b"{", b"{\"event\":\"a\",}", b"hello", b"[1", b"\"x\"", b"nope"] {
            assert_eq!(guess(start), None, "{:?}", String::from_utf8_lossy(start));
        }
    }
}
