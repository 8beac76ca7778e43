//! Writes JSON answers, and compresses them on the fly if the client accepts gzip. So a large
//! answer is never in memory twice.

use std::io::{self, BufWriter, Write};

use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;

/// Answers of up to this many bytes are not compressed, because that would not make them faster.
const PLAIN_BYTES_MAX: usize = 1 << 10;
/// Size of the chunks that are compressed at once, in bytes.
const PIECE_BYTES: usize = 64 << 10;

enum Out {
    Plain(Vec<u8>),
    Gzip(Box<GzEncoder<Vec<u8>>>),
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Gzip(out) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether the client accepts gzip.
pub fn takes_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    accepted.map(str::trim).any(|one| {
        let (name, weight) = one.split_once(';').unwrap_or((one, "q=1"));
        let is_refused =
            weight.trim().strip_prefix("q=").and_then(|q| q.trim().parse::<f64>().ok())
                == Some(0.0);
        name.trim().eq_ignore_ascii_case("gzip") && !is_refused
    })
}

/// Serialises `body`, and returns the bytes and whether they are compressed.
///
/// # Errors
/// Does not fail in practice, because it writes to memory.
fn written(body: &impl Serialize, gzip: bool) -> io::Result<(Vec<u8>, bool)> {
    let out = if gzip {
        Out::Gzip(Box::new(GzEncoder::new(Vec::new(), Compression::fast())))
    } else {
        Out::Plain(Vec::new())
    };
    let mut out = BufWriter::with_capacity(PIECE_BYTES, out);
    serde_json::to_writer(&mut out, body)?;
    if gzip
        && out.buffer().len() <= PLAIN_BYTES_MAX
        && matches!(out.get_ref(), Out::Gzip(encoder) if encoder.get_ref().is_empty())
    {
        return Ok((out.buffer().to_vec(), false));
    }
    match out.into_inner()? {
        Out::Plain(bytes) => Ok((bytes, false)),
        Out::Gzip(encoder) => Ok((encoder.finish()?, true)),
    }
}

pub fn json(status: StatusCode, body: &impl Serialize, gzip: bool) -> Response {
    let (bytes, is_compressed) = written(body, gzip).unwrap_or_default();
    let mut response =
        (status, [(CONTENT_TYPE, HeaderValue::from_static("application/json"))], bytes)
            .into_response();
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept-encoding"));
    if is_compressed {
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn only_what_is_large_is_compressed_and_only_for_who_takes_it() {
        for length in [
            0,
            1,
            PLAIN_BYTES_MAX - 2,
            PLAIN_BYTES_MAX - 1,
            PLAIN_BYTES_MAX,
            PIECE_BYTES - 2,
            PIECE_BYTES,
            3 * PIECE_BYTES + 1,
        ] {
            let text = "7".repeat(length);
            let json = serde_json::to_vec(&text).expect("JSON");
            assert_eq!(written(&text, false).expect("memory"), (json.clone(), false), "{length}");
            let (bytes, is_compressed) = written(&text, true).expect("memory");
            assert_eq!(is_compressed, json.len() > PLAIN_BYTES_MAX, "{length}");
            let mut back = Vec::new();
            if is_compressed {
                GzDecoder::new(&*bytes).read_to_end(&mut back).expect("gzip");
            } else {
                back = bytes;
            }
            assert_eq!(back, json, "{length}");
        }
    }

    #[test]
    fn gzip_is_taken_by_who_says_so() {
        for (accepted, takes) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("br, zstd", false),
            ("gzip;q=0", false),
            ("gzip; q=0.0, br", false),
            ("identity", false),
            ("", false),
        ] {
            let headers =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            assert_eq!(takes_gzip(&headers), takes, "{accepted}");
        }
        assert!(!takes_gzip(&HeaderMap::new()));
    }
}
