//! Splits a request body into events, chunk by chunk as it is decompressed, so that the whole body
//! is never in memory.
//!
//! Items within one chunk are parsed in place. An item that spans several chunks is collected in a
//! buffer, whose size is bounded by the limit for one event. Larger items are rejected and skipped.
//! The result does not depend on where the chunks are split.

mod array;
mod extent;
mod lines;
mod text;

#[cfg(test)]
mod tests;

use crate::error::{ErrorCode, Problem};
use crate::event::parse::{GUESS_BYTES, KeyOrder, guess, parse_event_within, repair};
use crate::event::{Event, RejectCode, Rejection};
use crate::limits::REJECTED_BYTES_KEPT;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFormat {
    /// A JSON array of events, or a single event.
    Json,
    /// One event per line.
    NdJson,
    /// One of the other formats, determined by the first line. Used for requests from web pages
    /// without a content type.
    Text,
}

/// Limits of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyLimits {
    /// Maximum number of items, valid or not.
    pub events_max: u32,
    /// Maximum size of one item, in bytes. A larger item is rejected; the others are still
    /// processed.
    pub event_bytes_max: usize,
    /// Maximum size of the decompressed body, in bytes.
    pub decoded_bytes_max: u64,
    /// Maximum nesting depth of one item, at most [`crate::limits::JSON_DEPTH_MAX`].
    pub depth: usize,
}

/// Receives the items of a body in order. `index` counts array items or non-empty lines from 0.
pub trait EventSink {
    fn event(&mut self, index: u32, event: &Event<'_>);
    /// Called once for each invalid value that had to be repaired, before the repaired event is
    /// delivered.
    fn repaired(&mut self, _index: u32, _detail: &'static str) {}
    /// Called for a rejected item. `raw` is the item as it was sent, or only its first
    /// [`REJECTED_BYTES_KEPT`] bytes if it was too large.
    fn reject(&mut self, index: u32, rejection: Rejection, raw: &[u8]);
}

const BOM: &[u8] = b"\xEF\xBB\xBF";

/// Hint for the sender: the likely reason why a file of events arrived as a single line.
const ON_ONE_LINE: &str =
    "several events are on one line: `curl -d` takes line ends out, `--data-binary` keeps them";

enum Splitter {
    Array(array::ArraySplitter),
    Lines(lines::LineSplitter),
    /// The format is not known yet.
    Text(text::FirstLine),
    Ended,
}

/// Splits one body into events. Pass every chunk to [`Self::feed`], then call [`Self::finish`].
pub struct BodyParser {
    splitter: Splitter,
    limits: BodyLimits,
    fed_bytes: u64,
    /// Number of bytes of a leading byte order mark seen so far. `None` after the mark.
    mark: Option<usize>,
    /// The first bytes of the body, for the error message if it is not JSON.
    start: ([u8; GUESS_BYTES], usize),
}

impl BodyParser {
    pub fn new(format: BodyFormat, limits: BodyLimits) -> Self {
        let items = Items { limits, next: 0, order: KeyOrder::default() };
        let splitter = match format {
            BodyFormat::Json => Splitter::Array(array::ArraySplitter::new(items)),
            BodyFormat::NdJson => Splitter::Lines(lines::LineSplitter::new(items)),
            BodyFormat::Text => Splitter::Text(text::FirstLine::new(limits.event_bytes_max)),
        };
        Self { splitter, limits, fed_bytes: 0, mark: Some(0), start: ([0; GUESS_BYTES], 0) }
    }

    /// Processes the next chunk of the body, which can have any size.
    ///
    /// # Errors
    /// `body_too_large`, `too_many_events`, or `bad_json` (not for NDJSON). The whole body is then
    /// refused: discard what was passed to the sink, and do not use the parser again.
    pub fn feed(&mut self, chunk: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        self.fed_bytes += chunk.len() as u64;
        let limit = self.limits.decoded_bytes_max;
        if self.fed_bytes > limit {
            return Err(Problem::new(
                ErrorCode::BodyTooLarge,
                format!("the decoded body is over {limit} bytes: send it in parts"),
            )
            .limit(limit));
        }
        let (start, length) = &mut self.start;
        if *length < GUESS_BYTES {
            let more = chunk.len().min(GUESS_BYTES - *length);
            start[*length..*length + more].copy_from_slice(&chunk[..more]);
            *length += more;
        }
        self.feed_marked(chunk, sink).map_err(|problem| self.guessed(problem))
    }

    /// Appends a guess at the body's actual format to the error. Considers only the text up to the
    /// error, or to the end of an unquoted first value, so that the message does not depend on how
    /// much has arrived.
    #[cold]
    fn guessed(&self, mut problem: Problem) -> Problem {
        let start = &self.start.0[..self.start.1];
        let seen = match start.strip_prefix(BOM).unwrap_or(start).first() {
            Some(b'{') => start.len(),
            Some(b'"' | b':') => problem
                .detail
                .split([' ', ':'])
                .nth(1)
                .and_then(|place| place.parse().ok())
                .map_or(0, |place: usize| place + 1),
            _ => start
                .iter()
                .position(|b| b",]} \n\t\r".contains(b))
                .map_or(start.len(), |end| end + 1),
        };
        if let (ErrorCode::BadJson, Some(what)) =
            (problem.code, guess(&start[..seen.min(start.len())]))
        {
            problem.detail = format!("{}; {what}", problem.detail);
        }
        problem
    }

    fn feed_marked(&mut self, chunk: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        let mut chunk = chunk;
        if let Some(seen) = self.mark {
            let matching = chunk.iter().zip(&BOM[seen..]).take_while(|(a, b)| a == b).count();
            let seen = seen + matching;
            if seen == BOM.len() {
                chunk = &chunk[matching..];
                self.mark = None;
                self.split(BOM, true, sink)?;
            } else if matching == chunk.len() {
                self.mark = Some(seen);
                return Ok(());
            } else {
                // There is no byte order mark: the bytes belong to the text.
                self.mark = None;
                self.split(&BOM[..seen - matching], false, sink)?;
            }
        }
        self.split(chunk, false, sink)
    }

    fn split(
        &mut self,
        bytes: &[u8],
        skip: bool,
        sink: &mut impl EventSink,
    ) -> Result<(), Problem> {
        match &mut self.splitter {
            Splitter::Array(array) if skip => {
                array.skip(bytes.len());
                Ok(())
            }
            Splitter::Lines(_) if skip => Ok(()),
            Splitter::Text(first) if skip => {
                first.skipped += bytes.len();
                Ok(())
            }
            Splitter::Array(array) => array.feed(bytes, sink),
            Splitter::Lines(lines) => lines.feed(bytes, sink),
            Splitter::Ended => Ok(()),
            Splitter::Text(first) => match first.feed(bytes) {
                text::Form::Unknown => Ok(()),
                form => self.set_format(form, sink),
            },
        }
    }

    /// Continues parsing in the format that was detected.
    fn set_format(&mut self, form: text::Form, sink: &mut impl EventSink) -> Result<(), Problem> {
        let Splitter::Text(first) = &mut self.splitter else { return Ok(()) };
        let (held, skipped) = (std::mem::take(&mut first.held), first.skipped);
        let items = Items { limits: self.limits, next: 0, order: KeyOrder::default() };
        self.splitter = if form == text::Form::Lines {
            Splitter::Lines(lines::LineSplitter::new(items))
        } else {
            let mut array = array::ArraySplitter::new(items);
            array.skip(skipped);
            Splitter::Array(array)
        };
        self.split(&held, false, sink)
    }

    /// Ends the body and returns the number of items.
    ///
    /// # Errors
    /// As [`Self::feed`], and `empty_body`.
    pub fn finish(mut self, sink: &mut impl EventSink) -> Result<u32, Problem> {
        if let Some(seen @ 1..) = self.mark {
            self.split(&BOM[..seen], false, sink).map_err(|problem| self.guessed(problem))?;
        }
        self.set_format(text::Form::Json, sink).map_err(|problem| self.guessed(problem))?;
        let splitter = std::mem::replace(&mut self.splitter, Splitter::Ended);
        let count = match splitter {
            Splitter::Array(array) => array.finish(sink),
            Splitter::Lines(lines) => lines.finish(sink),
            Splitter::Text(_) | Splitter::Ended => Err(empty_body()),
        };
        count.map_err(|problem| self.guessed(problem))
    }
}

fn empty_body() -> Problem {
    Problem::new(ErrorCode::EmptyBody, "send a JSON array of events, one event, or NDJSON")
}

/// Counts the items and enforces the limits.
struct Items {
    limits: BodyLimits,
    next: u32,
    order: KeyOrder,
}

impl Items {
    /// Starts the next item and returns its index.
    fn begin(&mut self) -> Result<u32, Problem> {
        let limit = self.limits.events_max;
        if self.next >= limit {
            let detail = format!("more than {limit} events in one request: send them in parts");
            return Err(Problem::new(ErrorCode::TooManyEvents, detail).limit(u64::from(limit)));
        }
        self.next += 1;
        Ok(self.next - 1)
    }

    fn is_too_large(&self, bytes: usize) -> bool {
        bytes > self.limits.event_bytes_max
    }

    /// Rejects an item as too large. `raw` is the item or its beginning, and is longer than the
    /// limit.
    fn reject_too_large(&self, index: u32, raw: &[u8], sink: &mut impl EventSink) {
        let limit = self.limits.event_bytes_max;
        let detail = format!("the event is over {limit} bytes");
        sink.reject(
            index,
            Rejection::new(RejectCode::TooLarge, None, detail),
            &raw[..limit.min(REJECTED_BYTES_KEPT)],
        );
    }

    fn deliver(
        &self,
        index: u32,
        parsed: Result<Event<'_>, Rejection>,
        raw: &str,
        sink: &mut impl EventSink,
    ) {
        match parsed {
            Ok(ref event) => sink.event(index, event),
            Err(rejection) => self.refuse(index, rejection, raw, sink),
        }
    }

    /// Handles an event that could not be parsed. If only some value is invalid, the event is
    /// accepted without it.
    #[cold]
    fn refuse(&self, index: u32, rejection: Rejection, raw: &str, sink: &mut impl EventSink) {
        let depth = self.limits.depth;
        let mut rejection = match repair(raw, rejection, depth) {
            Err(why) => why,
            Ok(repaired) => match parse_event_within(&repaired.text, depth) {
                Err(why) => why,
                Ok(event) => {
                    repaired.details.iter().for_each(|detail| sink.repaired(index, detail));
                    return sink.event(index, &event);
                }
            },
        };
        let what = match raw {
            "{" | "[" => Some(
                "an event has to be on one line here: send it as it is with `Content-Type: \
                 application/json`",
            ),
            _ if rejection.detail.ends_with("trailing characters") && raw.contains("}{") => {
                Some(ON_ONE_LINE)
            }
            _ => guess(raw.as_bytes()),
        };
        if let (RejectCode::BadJson, Some(what)) = (rejection.code, what) {
            rejection.detail = format!("{}; {what}", rejection.detail);
        }
        sink.reject(index, rejection, raw.as_bytes());
    }
}
