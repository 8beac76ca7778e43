//! Lines of `COPY … TO STDOUT`, as text or CSV.

use tallymesh_protocol::sql::CopyText;

/// Appends a line with a value for each column. `None` is null.
pub fn line<'v>(
    format: &CopyText,
    values: impl Iterator<Item = Option<&'v [u8]>>,
    out: &mut Vec<u8>,
) {
    for (at, value) in values.enumerate() {
        if at > 0 {
            out.push(format.delimiter);
        }
        match value {
            None => out.extend_from_slice(format.null.as_bytes()),
            Some(value) if format.is_csv => quoted(format, value, out),
            Some(value) => escaped(format, value, out),
        }
    }
    out.push(b'\n');
}

/// Writes a CSV value. Quotes also distinguish a text from a null that is written the same way.
fn quoted(format: &CopyText, value: &[u8], out: &mut Vec<u8>) {
    let is_special = |byte: &u8| matches!(byte, b'"' | b'\n' | b'\r') || *byte == format.delimiter;
    // A line with nothing but `\.` would end the data for some readers.
    if value != format.null.as_bytes() && value != b"\\." && !value.iter().any(is_special) {
        return out.extend_from_slice(value);
    }
    out.push(b'"');
    for byte in value {
        out.extend_from_slice(if *byte == b'"' { b"\"\"" } else { std::slice::from_ref(byte) });
    }
    out.push(b'"');
}

fn escaped(format: &CopyText, value: &[u8], out: &mut Vec<u8>) {
    for byte in value {
        let letter = match byte {
            b'\x08' => b'b',
            b'\x0c' => b'f',
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            b'\x0b' => b'v',
            byte if *byte == b'\\' || *byte == format.delimiter => *byte,
            byte => {
                out.push(*byte);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', letter]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(format: &CopyText, values: &[Option<&str>]) -> String {
        let mut out = Vec::new();
        line(format, values.iter().map(|value| value.map(str::as_bytes)), &mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn values_are_kept_apart_from_delimiters_and_nulls() {
        let values = [Some("a,b"), Some("say \"no\""), Some(""), None, Some("tab\tend\n\\")];
        let text =
            CopyText { is_csv: false, has_header: false, delimiter: b'\t', null: "\\N".to_owned() };
        assert_eq!(written(&text, &values), "a,b\tsay \"no\"\t\t\\N\ttab\\tend\\n\\\\\n");
        let csv = CopyText { is_csv: true, delimiter: b',', null: String::new(), ..text };
        assert_eq!(written(&csv, &values), "\"a,b\",\"say \"\"no\"\"\",\"\",,\"tab\tend\n\\\"\n");
        let semicolons = CopyText { delimiter: b';', null: "-".to_owned(), ..csv };
        assert_eq!(written(&semicolons, &[Some("a,b"), Some("-"), None]), "a,b;\"-\";-\n");
    }
}
