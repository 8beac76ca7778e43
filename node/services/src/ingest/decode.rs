//! Decompresses request bodies as a stream. The decoders take encoded chunks and produce decoded
//! blocks of bounded size. These blocks are called windows here, and have nothing to do with the
//! time windows of metrics.
//!
//! The caller limits the encoded bytes when it receives them and the decoded bytes when it takes
//! the windows, and may stop at any time. So a decompression bomb costs no more than the limit.

mod lz4;
mod pieces;
#[cfg(test)]
mod tests;

use std::io::{self, Read};

use bytes::Bytes;
use tallymesh_protocol::error::{ErrorCode, Problem};

use pieces::Pieces;

/// Maximum size of a decoded window, in bytes.
pub const DECODE_WINDOW_BYTES_MAX: usize = 256 << 10;
const DECODE_WINDOW_BYTES_MIN: usize = 16 << 10;
/// log2 of the largest zstd window that is accepted: 8 MiB, which RFC 8878 requires of every
/// decoder.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

/// `Content-Encoding` of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
    Zstd,
    Lz4,
}

impl Encoding {
    /// Recognizes an encoding by its magic bytes, which no JSON starts with. Proxies may strip the
    /// `Content-Encoding` header, and pages cannot set it on a beacon.
    pub fn by_magic(start: &[u8]) -> Option<Self> {
        match start {
            [0x1F, 0x8B, ..] => Some(Self::Gzip),
            [0x28, 0xB5, 0x2F, 0xFD, ..] => Some(Self::Zstd),
            [0x04, 0x22, 0x4D, 0x18, ..] => Some(Self::Lz4),
            _ => None,
        }
    }

    /// Parses a `Content-Encoding` header.
    ///
    /// # Errors
    /// [`ErrorCode::UnsupportedEncoding`], also for stacked encodings.
    pub fn parse(header: Option<&str>) -> Result<Self, Problem> {
        let text = header.unwrap_or_default().trim();
        for (name, encoding) in [
            ("", Self::Identity),
            ("identity", Self::Identity),
            ("gzip", Self::Gzip),
            ("x-gzip", Self::Gzip),
            ("zstd", Self::Zstd),
            ("lz4", Self::Lz4),
        ] {
            if text.eq_ignore_ascii_case(name) {
                return Ok(encoding);
            }
        }
        let shown: String = text.chars().take(50).collect();
        Err(Problem::new(
            ErrorCode::UnsupportedEncoding,
            format!("`{shown}` is not supported; send gzip, zstd, lz4 or identity"),
        )
        .field("Content-Encoding"))
    }
}

/// Decodes a complete body and passes it to `take` in windows.
///
/// # Errors
/// [`ErrorCode::BadEncoding`] for corrupt, truncated or wrongly labelled bytes, and any error of
/// `take`.
pub fn decode(
    encoding: Encoding,
    body: Vec<Bytes>,
    take: &mut dyn FnMut(&[u8]) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let name = match encoding {
        Encoding::Identity => {
            for piece in body {
                piece.chunks(DECODE_WINDOW_BYTES_MAX).try_for_each(&mut *take)?;
            }
            return Ok(());
        }
        Encoding::Gzip => "gzip",
        Encoding::Zstd => "zstd",
        Encoding::Lz4 => "an lz4 frame",
    };
    let bad = |error: io::Error| {
        let cut =
            if error.kind() == io::ErrorKind::UnexpectedEof { " (it ends too early)" } else { "" };
        Problem::new(ErrorCode::BadEncoding, format!("the body is not {name}: {error}{cut}"))
    };
    let encoded: usize = body.iter().map(Bytes::len).sum();
    if encoded == 0 {
        return Ok(());
    }
    let window = (8 * encoded).clamp(DECODE_WINDOW_BYTES_MIN, DECODE_WINDOW_BYTES_MAX);
    windows(&mut *open(encoding, body).map_err(bad)?, window, take, bad)
}

/// Opens a reader over the decoded bytes of a complete body.
///
/// # Errors
/// The body is evidently not in this encoding. Corruption further into the body is only reported
/// while reading.
pub fn open(encoding: Encoding, body: Vec<Bytes>) -> io::Result<Box<dyn Read + Send>> {
    let body = Pieces::new(body);
    Ok(match encoding {
        Encoding::Identity => Box::new(body),
        Encoding::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(body)),
        Encoding::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(body)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        Encoding::Lz4 => Box::new(lz4::Decoder::open(body)?),
    })
}

fn windows(
    decoder: &mut dyn Read,
    window_bytes: usize,
    take: &mut dyn FnMut(&[u8]) -> Result<(), Problem>,
    bad: impl Fn(io::Error) -> Problem,
) -> Result<(), Problem> {
    let mut window = vec![0; window_bytes];
    loop {
        let mut filled = 0;
        while filled < window.len() {
            match decoder.read(&mut window[filled..]) {
                Ok(0) => {
                    return if filled == 0 { Ok(()) } else { take(&window[..filled]) };
                }
                Ok(n) => filled += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(bad(e)),
            }
        }
        take(&window)?;
    }
}
