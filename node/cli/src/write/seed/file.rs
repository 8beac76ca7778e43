//! Reads batches of events from an NDJSON file, which may be compressed with gzip or zstd.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tallymesh_protocol::event::parse::guess;
use tallymesh_protocol::hash::key_hash;
use tallymesh_storage::clock::{Clock, SystemClock};

use super::line::{Fields, Lines, Prepared};
use super::read_ahead::ReadAhead;
use super::resent_lines::lines_at_once;
use crate::client::CliError;
use crate::client::sender::Batch;

/// Maximum size of a batch, in bytes of NDJSON; well below what a node accepts in one request.
const BATCH_BYTES_MAX: usize = 6 << 20;
/// Longer lines are not sent, because no node accepts an event of that size.
const LINE_BYTES_MAX: usize = 1 << 20;
/// How long the first line of a batch waits for others from a pipe.
const LINGER_TIME: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 256 << 10;
/// The window of `zstd --long=31`, which is 2 GiB.
const ZSTD_WINDOW_BITS_MAX: u32 = 31;

/// How much of the file on disk has been read, in bytes.
pub type BytesRead = Arc<AtomicU64>;

struct Counted<R> {
    inner: R,
    read: BytesRead,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.read.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}

/// An open file.
pub struct OpenFile {
    /// The decompressed text.
    pub text: Box<dyn BufRead + Send>,
    pub read: BytesRead,
    /// Size on disk, if known.
    pub size_bytes: Option<u64>,
}

/// Opens a file, and detects gzip and zstd by their first bytes. `-` is standard input.
///
/// # Errors
/// The file cannot be read.
pub fn open(path: &Path) -> Result<OpenFile, CliError> {
    let fail = |e: std::io::Error| CliError::Usage(format!("cannot read {}: {e}", path.display()));
    let read = BytesRead::default();
    let (raw, size_bytes): (Box<dyn Read + Send>, _) = if path == Path::new("-") {
        (Box::new(std::io::stdin()), None)
    } else {
        let file = File::open(path).map_err(fail)?;
        let about = file.metadata().map_err(fail)?;
        (Box::new(file), about.is_file().then_some(about.len()))
    };
    let mut reader =
        BufReader::with_capacity(READ_BYTES, Counted { inner: raw, read: read.clone() });
    let start = reader.fill_buf().map_err(fail)?;
    let unpack = |program: &str| {
        let path = path.display();
        Err(CliError::Usage(format!(
            "{path} is compressed with {program}: pipe it in, as in `{program} -dc FILE | \
             tallymesh … -`"
        )))
    };
    let text: Box<dyn BufRead + Send> = match start {
        [0x1f, 0x8b, ..] => Box::new(BufReader::with_capacity(
            READ_BYTES,
            flate2::bufread::MultiGzDecoder::new(reader),
        )),
        // `pzstd` begins with a frame that is to be skipped.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut text = zstd::stream::read::Decoder::with_buffer(reader).map_err(fail)?;
            text.window_log_max(ZSTD_WINDOW_BITS_MAX).map_err(fail)?;
            Box::new(BufReader::with_capacity(READ_BYTES, text))
        }
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => return unpack("bzip2"),
        [0xfd, b'7', b'z', b'X', b'Z', ..] => return unpack("xz"),
        [0x04, 0x22, 0x4d, 0x18, ..] => return unpack("lz4"),
        _ => Box::new(reader),
    };
    Ok(OpenFile { text, read, size_bytes })
}

/// Splits lines into batches. Lines that are too long are skipped and counted.
pub struct Batches {
    reader: ReadAhead,
    /// Whether a batch is sent before it is full if its lines are slow to come.
    is_pipe: bool,
    events_max: u64,
    left: u64,
    line: u64,
    is_begun: bool,
    pending: Vec<u8>,
    /// The number of the pending line.
    pending_line: u64,
    /// Number of events sent so far; `None` if the first batches need not be small.
    sent: Option<u64>,
    lines: Lines,
    /// What ended the file. It is reported after the lines before it have been sent.
    failure: Option<CliError>,
    pub counts: Arc<LineCounts>,
}

/// Counts of lines by how they were handled before sending.
#[derive(Debug, Default)]
pub struct LineCounts {
    /// Lines that were not sent because they are too long.
    pub too_long: AtomicU64,
    /// Lines that were not sent because they lack the time field.
    pub without_time: AtomicU64,
    /// Lines without an id. One is derived from their text, so that they are not counted twice if
    /// the file is sent again.
    pub by_text: AtomicU64,
    /// Lines whose own import label takes precedence over that of the import.
    pub with_other_label: AtomicU64,
    /// Lines that have the field that was named for the user.
    pub with_user_field: AtomicU64,
}

impl Batches {
    /// Creates batches of up to `events_max` events, from the first `count` events of the file.
    pub fn new(
        reader: impl Read + Send + 'static,
        events_max: u64,
        count: Option<u64>,
        fields: Fields,
    ) -> Self {
        let left = count.unwrap_or(u64::MAX);
        Self {
            reader: ReadAhead::new(reader),
            is_pipe: false,
            events_max: events_max.max(1),
            left,
            line: 0,
            is_begun: false,
            pending: Vec::new(),
            pending_line: 0,
            sent: None,
            lines: Lines::new(fields),
            failure: None,
            counts: Arc::default(),
        }
    }

    /// Makes the first batches small, so that the responses show which lines are new.
    #[must_use]
    pub fn beginning_small(mut self) -> Self {
        self.sent = Some(0);
        self
    }

    /// Sets whether the lines come from a pipe, such as that of `tail -f`, which may never end.
    #[must_use]
    pub fn piped(self, is_pipe: bool) -> Self {
        Self { is_pipe, ..self }
    }

    /// The next batch, or `None` at the end.
    ///
    /// # Errors
    /// The file cannot be read or decompressed, or is not NDJSON.
    pub fn next_batch(&mut self) -> Result<Option<Batch>, CliError> {
        let mut body = std::mem::take(&mut self.pending);
        let mut numbers: Vec<u64> =
            (!body.is_empty()).then_some(self.pending_line).into_iter().collect();
        if self.failure.is_none() {
            self.failure = self.fill(&mut body, &mut numbers).err();
        }
        self.counts.by_text.store(self.lines.known_by_text(), Ordering::Relaxed);
        self.counts.with_other_label.store(self.lines.with_other_label, Ordering::Relaxed);
        self.counts.with_user_field.store(self.lines.with_user_field, Ordering::Relaxed);
        let events = numbers.len() as u64;
        if events == 0 {
            return self.failure.take().map_or(Ok(None), Err);
        }
        self.left -= events;
        self.sent = self.sent.map(|sent| sent + events);
        // The node derives ids from the key for lines that this program cannot parse but a newer
        // node can.
        let key = format!("seed-{:032x}", key_hash(&body));
        Ok(Some(Batch::new(body, events).with_idempotency_key(key).of_lines(numbers)))
    }

    /// Adds lines to a batch, and their numbers, until it is full or the file ends.
    fn fill(&mut self, body: &mut Vec<u8>, numbers: &mut Vec<u64>) -> Result<(), CliError> {
        let (mut line, mut made) = (Vec::new(), Vec::new());
        let events_max = self
            .sent
            .map_or(self.events_max, |sent| lines_at_once(sent, self.events_max))
            .min(self.left);
        let (clock, mut begun) = (SystemClock::new(), None);
        while (numbers.len() as u64) < events_max {
            if self.is_pipe && !numbers.is_empty() {
                let now = clock.monotonic();
                let patience = (*begun.get_or_insert(now) + LINGER_TIME).saturating_sub(now);
                if self.reader.pauses_for(patience) {
                    break;
                }
            }
            line.clear();
            match self
                .read_line(&mut line)
                .map_err(|e| CliError::Failed(format!("reading line {}: {e}", self.line)))?
            {
                Line::End => break,
                Line::TooLong => {
                    self.counts.too_long.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                Line::Whole => {}
            }
            // Concatenated files may have a byte order mark in the middle.
            let text = line.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(&line).trim_ascii();
            if text.is_empty() {
                continue;
            }
            if !self.is_begun {
                self.is_begun = true;
                is_ndjson(text)?;
            }
            made.clear();
            if self.lines.make(self.line, text, &mut made)? == Prepared::WithoutTime {
                self.counts.without_time.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            let text = &made;
            if body.len() + text.len() + 1 > BATCH_BYTES_MAX {
                self.pending.extend_from_slice(text);
                self.pending.push(b'\n');
                self.pending_line = self.line;
                break;
            }
            body.extend_from_slice(text);
            body.push(b'\n');
            numbers.push(self.line);
        }
        Ok(())
    }

    fn read_line(&mut self, line: &mut Vec<u8>) -> std::io::Result<Line> {
        self.line += 1;
        let mut is_too_long = false;
        loop {
            let chunk = self.reader.fill_buf()?;
            if chunk.is_empty() {
                return Ok(match (is_too_long, line.is_empty()) {
                    (true, _) => Line::TooLong,
                    (false, true) => Line::End,
                    (false, false) => Line::Whole,
                });
            }
            let end = chunk.iter().position(|&b| b == b'\n');
            let part = &chunk[..end.unwrap_or(chunk.len())];
            is_too_long |= line.len() + part.len() > LINE_BYTES_MAX;
            if !is_too_long {
                line.extend_from_slice(part);
            }
            let used = end.map_or(chunk.len(), |e| e + 1);
            self.reader.consume(used);
            if end.is_some() {
                return Ok(if is_too_long { Line::TooLong } else { Line::Whole });
            }
        }
    }
}

/// Refuses a file in another format, judging by its first line, and says how to convert it.
fn is_ndjson(first: &[u8]) -> Result<(), CliError> {
    let (what, how) = match first {
        [b'[', ..] => ("a JSON array".to_owned(), "jq -c '.[]' FILE | tallymesh seed --file -"),
        b"{" => ("JSON over several lines".to_owned(), "jq -c . FILE | tallymesh seed --file -"),
        _ => match guess(first) {
            None => return Ok(()),
            Some(said) if said.contains("UTF-16") => {
                ("UTF-16".to_owned(), "iconv -f UTF-16 -t UTF-8 FILE | tallymesh seed --file -")
            }
            Some(said) if said.contains("CSV") => (
                "apparently CSV".to_owned(),
                "mlr --icsv --ojsonl cat FILE | tallymesh seed --file -",
            ),
            Some(said) => (format!("not NDJSON ({said})"), "jq and mlr convert most formats"),
        },
    };
    Err(CliError::Usage(format!(
        "the file is {what}, but must have one JSON object per line: {how}"
    )))
}

enum Line {
    Whole,
    TooLong,
    End,
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write};

    use super::*;

    fn batches(reader: impl Read + Send + 'static, events_max: u64, count: Option<u64>) -> Batches {
        Batches::new(reader, events_max, count, Fields::default())
    }

    fn sizes(mut batches: Batches) -> Vec<u64> {
        std::iter::from_fn(|| batches.next_batch().expect("a good file"))
            .map(|b| b.events)
            .collect()
    }

    #[test]
    fn lines_are_cut_into_batches_and_empty_ones_left_out() {
        let text = "{\"event\":\"a\"}\n\n{\"event\":\"b\"}\r\n  \n{\"event\":\"c\"}";
        assert_eq!(sizes(batches(Cursor::new(text), 2, None)), [2, 1]);
        assert_eq!(sizes(batches(Cursor::new(text), 5, Some(2))), [2]);
        assert_eq!(sizes(batches(Cursor::new(""), 5, None)), [0u64; 0]);
    }

    #[test]
    fn lines_from_a_pipe_are_sent_when_it_pauses_even_in_the_middle_of_one() {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        let mut batches = batches(reader, 100, None).piped(true);
        writer.write_all(b"{\"event\":\"a\"}\n{\"event\":\"b\"}\n{\"eve").expect("written");
        assert_eq!(batches.next_batch().expect("good").map(|of| of.events), Some(2));
        writer.write_all(b"nt\":\"c\"}").expect("written");
        drop(writer);
        assert_eq!(batches.next_batch().expect("good").and_then(|of| of.span()), Some((3, 3)));
        assert_eq!(batches.counts.by_text.load(Ordering::Relaxed), 3, "all three were events");
    }

    #[test]
    fn the_lines_before_a_failure_are_sent_first() {
        let text = "{\"event\":\"a\"}\n".repeat(3) + r#"{"event":"a","date":"2026-01-01"}"#;
        let mut batches = batches(Cursor::new(text), 9, None);
        assert_eq!(batches.next_batch().expect("three are good").map(|of| of.events), Some(3));
        assert!(batches.next_batch().is_err_and(|why| why.to_string().contains("line 4 ")));
    }

    #[test]
    fn zstd_may_begin_with_a_skipped_frame_and_other_compressions_are_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let opened = |bytes: &[u8]| {
            std::fs::write(dir.path().join("events"), bytes).expect("written");
            open(&dir.path().join("events"))
        };
        let packed = zstd::encode_all(&b"{\"event\":\"a\"}\n{}"[..], 1).expect("packs");
        let skipped = [&[0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7], &packed[..]].concat();
        assert_eq!(sizes(batches(opened(&skipped).expect("opens").text, 9, None)), [2]);
        assert!(opened(b"BZh91AY").is_err_and(|why| why.to_string().contains("bzip2 -dc")));
    }

    #[test]
    fn batches_know_their_lines_and_may_begin_small() {
        let text = "\n".to_owned() + &"{\"event\":\"a\"}\n\n".repeat(40);
        let mut batches = batches(Cursor::new(text), 5, None).beginning_small();
        let spans: Vec<_> = std::iter::from_fn(|| batches.next_batch().expect("a good file"))
            .map(|b| b.span())
            .collect();
        assert_eq!(
            (spans.len(), spans[0], spans[31], spans[32]),
            (36, Some((2, 2)), Some((64, 64)), Some((66, 68)))
        );
        assert_eq!(batches.counts.by_text.load(Ordering::Relaxed), 40);
    }

    #[test]
    fn a_batch_stays_under_its_bytes_and_loses_no_line() {
        let line = format!("{{\"event\":\"{}\"}}\n", "x".repeat(900_000));
        let sizes = sizes(batches(Cursor::new(line.repeat(20)), 1_000, None));
        assert_eq!(sizes.iter().sum::<u64>(), 20);
        assert!(sizes.len() >= 3, "{sizes:?}");
    }

    #[test]
    fn a_line_without_end_is_left_out_without_being_held() {
        let text = format!("{{\"a\":1}}\n{}\n{{\"b\":2}}\n", "x".repeat(3 * LINE_BYTES_MAX));
        let batches = batches(BufReader::with_capacity(1_000, Cursor::new(text)), 10, None);
        let counts = batches.counts.clone();
        assert_eq!((sizes(batches), counts.too_long.load(Ordering::Relaxed)), (vec![2], 1));
    }

    #[test]
    fn the_same_file_gives_the_same_keys_and_each_batch_its_own() {
        let text = "{\"event\":\"a\"}\n".repeat(6);
        let keys = || -> Vec<_> {
            let mut batches = batches(Cursor::new(text.clone()), 2, None);
            std::iter::from_fn(|| batches.next_batch().expect("a good file"))
                .map(|b| b.idempotency_key)
                .collect()
        };
        assert_eq!(keys(), keys());
        assert_eq!(keys().iter().collect::<std::collections::HashSet<_>>().len(), 3);
    }

    #[test]
    fn what_is_no_ndjson_is_refused_whole_with_what_makes_it_one() {
        let utf16: Vec<u8> =
            "\u{feff}{\"event\":\"a\"}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (file, how) in [
            (&b"[{\"event\":\"a\"}]"[..], "jq -c '.[]'"),
            (b"\xef\xbb\xbf[\r\n", "jq -c '.[]'"),
            (b"\n{\n  \"event\": \"a\"\n}", "jq -c ."),
            (b"event,timestamp\na,2026-01-01", "mlr --icsv"),
            (&utf16, "iconv -f UTF-16"),
        ] {
            let error = batches(Cursor::new(file.to_vec()), 2, None).next_batch().expect_err(how);
            assert!(error.to_string().contains(how) && error.exit_code() == 2, "{error}");
        }
        let marked = "\u{feff}{\"event\":\"a\"}\n\u{feff}{\"event\":\"b\"}";
        assert_eq!(sizes(batches(Cursor::new(marked), 5, None)), [2], "two files with their marks");
    }

    #[test]
    fn compressed_files_are_known_by_their_first_bytes() {
        let text = b"{\"event\":\"a\"}\n".repeat(100);
        let dir = tempfile::tempdir().expect("a directory");
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&text).expect("memory");
        let packed = [
            ("plain", text.clone()),
            ("gzip", gzip.finish().expect("memory")),
            ("zstd", zstd::bulk::compress(&text, 1).expect("memory")),
        ];
        for (name, bytes) in packed {
            let path = dir.path().join(name);
            std::fs::write(&path, &bytes).expect("a writable directory");
            let file = open(&path).expect("a file");
            assert_eq!(sizes(batches(file.text, 60, None)), [60, 40], "{name}");
            assert_eq!(
                (file.read.load(Ordering::Relaxed), file.size_bytes),
                (bytes.len() as u64, Some(bytes.len() as u64))
            );
        }
    }

    #[test]
    fn a_cut_off_file_is_an_error_not_a_shorter_one() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&b"{\"event\":\"a\"}\n".repeat(1_000)).expect("memory");
        let bytes = gzip.finish().expect("memory");
        let reader = BufReader::new(flate2::bufread::MultiGzDecoder::new(Cursor::new(
            bytes[..bytes.len() - 9].to_vec(),
        )));
        let mut batches = batches(reader, 10_000, None);
        assert!(batches.next_batch().is_ok_and(|whole_lines| whole_lines.is_some()));
        assert!(batches.next_batch().is_err());
    }
}
