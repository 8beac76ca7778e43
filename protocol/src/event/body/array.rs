//! Splits a JSON body into items. The body is an array of items, or a single item. An invalid item
//! is rejected on its own if it is certain where it ends. If that is not certain, or if no item is
//! valid JSON, the whole body is refused.

use super::extent::{Extent, ends_for_sure};
use super::{EventSink, Items, empty_body};
use crate::error::{ErrorCode, Problem};
use crate::event::parse::{check_grammar, mask, parse_event_within, parse_leading_event};
use crate::event::{RejectCode, Rejection};

/// Error message for a JSON body with more than one top-level value. It mentions `--data-binary`
/// because `curl -d` removes line breaks.
const SECOND_TEXT: &str = "a second JSON text follows; for an event a line send `Content-Type: \
                           application/x-ndjson` (and with curl `--data-binary`: `-d` takes line \
                           ends out)";

/// The token that is expected next, while the parser is between items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    Body,
    FirstItemOrEnd,
    Item,
    CommaOrEnd,
    Nothing,
}

/// An item that began in an earlier chunk.
struct Open {
    index: u32,
    extent: Extent,
    /// Offset of its first byte in the body.
    offset: u64,
    is_too_large: bool,
}

pub(super) struct ArraySplitter {
    items: Items,
    expect: Expect,
    in_array: bool,
    open: Option<Open>,
    /// The beginning of the unfinished item.
    carry: Vec<u8>,
    /// Number of bytes of the body before the current chunk.
    offset: u64,
    /// Number of items that are not valid JSON, and the first error.
    broken: u32,
    first_broken: Option<Box<Problem>>,
}

impl ArraySplitter {
    pub fn new(items: Items) -> Self {
        let expect = Expect::Body;
        Self {
            items,
            expect,
            in_array: false,
            open: None,
            carry: Vec::new(),
            offset: 0,
            broken: 0,
            first_broken: None,
        }
    }

    /// Counts bytes that are not part of the text.
    pub fn skip(&mut self, bytes: usize) {
        self.offset += bytes as u64;
    }

    pub fn feed(&mut self, chunk: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        let mut start = 0;
        if let Some(mut open) = self.open.take() {
            let end = open.extent.find_end(chunk);
            self.keep(&mut open, &chunk[..end.unwrap_or(chunk.len())], sink);
            match end {
                None => self.open = Some(open),
                Some(end) => {
                    self.close(&open, sink)?;
                    start = end;
                }
            }
        }
        if self.open.is_none() {
            self.walk(chunk, start, sink)?;
        }
        self.offset += chunk.len() as u64;
        Ok(())
    }

    #[cfg(test)]
    pub fn carried_bytes(&self) -> usize {
        self.carry.capacity()
    }

    pub fn finish(mut self, sink: &mut impl EventSink) -> Result<u32, Problem> {
        match self.open.take() {
            Some(open) if !self.in_array && open.extent.may_end() => self.close(&open, sink)?,
            Some(open) => {
                return Err(bad_json(
                    self.offset,
                    &format!("the body ends within the item that begins at byte {}", open.offset),
                ));
            }
            None => {}
        }
        match (self.expect, self.first_broken) {
            (Expect::Nothing, Some(problem)) if self.broken == self.items.next => Err(*problem),
            (Expect::Nothing, _) => Ok(self.items.next),
            (Expect::Body, _) => Err(empty_body()),
            _ => Err(bad_json(self.offset, "the body ends within the array")),
        }
    }

    /// Processes a chunk from offset `start`, which must be between items.
    fn walk(
        &mut self,
        chunk: &[u8],
        start: usize,
        sink: &mut impl EventSink,
    ) -> Result<(), Problem> {
        let mut at = start;
        // The part that is known to be valid UTF-8, and its offset. Normally this is the whole
        // chunk, except for an incomplete character at its end.
        let (mut text, mut text_start, mut is_clean) = ("", start, true);
        while let Some(&byte) = chunk.get(at) {
            at += match (self.expect, byte) {
                (_, b' ' | b'\n' | b'\t' | b'\r') => 1,
                (Expect::Body | Expect::FirstItemOrEnd | Expect::Item, _)
                    if !b",]}:".contains(&byte) && !self.opens_array(byte) =>
                {
                    if at >= text_start + text.len() {
                        (text, text_start) = (valid_part(&chunk[at..], &mut is_clean), at);
                    }
                    let index = self.items.begin()?;
                    match self.item(index, &text[at - text_start..], &chunk[at..], at, sink)? {
                        Some(length) => length,
                        None => return Ok(()),
                    }
                }
                _ => {
                    self.punctuation(byte, self.offset + at as u64)?;
                    1
                }
            };
        }
        Ok(())
    }

    fn opens_array(&self, byte: u8) -> bool {
        self.expect == Expect::Body && byte == b'['
    }

    fn punctuation(&mut self, byte: u8, offset: u64) -> Result<(), Problem> {
        self.expect = match (self.expect, byte) {
            (Expect::Body, b'[') => {
                self.in_array = true;
                Expect::FirstItemOrEnd
            }
            (Expect::FirstItemOrEnd | Expect::CommaOrEnd, b']') => Expect::Nothing,
            (Expect::CommaOrEnd, b',') => Expect::Item,
            (Expect::CommaOrEnd, _) => return Err(bad_json(offset, "expected `,` or `]`")),
            (Expect::Nothing, b'{') => {
                return Err(bad_json(offset, SECOND_TEXT));
            }
            (Expect::Nothing, _) => return Err(bad_json(offset, "trailing characters")),
            (Expect::Body | Expect::FirstItemOrEnd | Expect::Item, _) => {
                return Err(bad_json(offset, "expected a value"));
            }
        };
        Ok(())
    }

    /// Passes the item at the start of `bytes` to the sink and returns its length. `bytes` begins
    /// at offset `at` of the chunk, and `text` is the part of it that is valid UTF-8. If the chunk
    /// ends before the item does, buffers the item and returns `None`.
    #[inline]
    fn item(
        &mut self,
        index: u32,
        text: &str,
        bytes: &[u8],
        at: usize,
        sink: &mut impl EventSink,
    ) -> Result<Option<usize>, Problem> {
        let length = match parse_leading_event(text, self.items.limits.depth, &mut self.items.order)
        {
            Some((parsed, length)) => {
                if self.items.is_too_large(length) {
                    self.items.reject_too_large(index, &bytes[..length], sink);
                } else {
                    self.items.deliver(index, parsed, &text[..length], sink);
                }
                length
            }
            None => {
                let mut extent = Extent::new(bytes[0]);
                let offset = self.offset + at as u64;
                let Some(length) = extent.find_end(bytes) else {
                    let mut open = Open { index, extent, offset, is_too_large: false };
                    self.keep(&mut open, bytes, sink);
                    self.open = Some(open);
                    return Ok(None);
                };
                self.whole_item(index, &bytes[..length], offset, sink)?;
                length
            }
        };
        self.end_item();
        Ok(Some(length))
    }

    /// Processes an item that is too large or that the fast parser does not accept.
    fn whole_item(
        &mut self,
        index: u32,
        bytes: &[u8],
        offset: u64,
        sink: &mut impl EventSink,
    ) -> Result<(), Problem> {
        if self.items.is_too_large(bytes.len()) {
            self.items.reject_too_large(index, bytes, sink);
            return Ok(());
        }
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => {
                let at = error.valid_up_to();
                self.note_broken(index, bytes, offset + at as u64, "not UTF-8")?;
                sink.reject(
                    index,
                    Rejection::new(RejectCode::BadJson, None, format!("byte {at}: not UTF-8")),
                    bytes,
                );
                return Ok(());
            }
        };
        let parsed = parse_event_within(text, self.items.limits.depth);
        if let Err(Rejection { code: RejectCode::BadJson | RejectCode::TooDeep, .. }) = &parsed
            && let Err((at, message)) = check_grammar(mask(text).as_deref().unwrap_or(text))
        {
            self.note_broken(index, bytes, offset + at as u64, &message)?;
        }
        self.items.deliver(index, parsed, text, sink);
        Ok(())
    }

    /// Records an item with a syntax error at `offset` of the body. The other items are only
    /// processed if it is certain where this one ends.
    #[cold]
    fn note_broken(
        &mut self,
        index: u32,
        item: &[u8],
        offset: u64,
        message: &str,
    ) -> Result<(), Problem> {
        let place =
            if self.in_array { format!(", in the event at index {index}") } else { String::new() };
        let problem = bad_json(offset, &format!("{message}{place}"));
        if !self.in_array || !ends_for_sure(item) {
            return Err(problem);
        }
        self.broken += 1;
        self.first_broken.get_or_insert_with(|| Box::new(problem));
        Ok(())
    }

    /// Stores a part of the unfinished item.
    fn keep(&mut self, open: &mut Open, part: &[u8], sink: &mut impl EventSink) {
        if open.is_too_large {
            return;
        }
        let room = (self.items.limits.event_bytes_max + 1).saturating_sub(self.carry.len());
        self.carry.extend_from_slice(&part[..part.len().min(room)]);
        if self.items.is_too_large(self.carry.len()) {
            self.items.reject_too_large(open.index, &self.carry, sink);
            self.carry = Vec::new();
            open.is_too_large = true;
        }
    }

    fn close(&mut self, open: &Open, sink: &mut impl EventSink) -> Result<(), Problem> {
        if !open.is_too_large {
            let mut item = std::mem::take(&mut self.carry);
            self.whole_item(open.index, &item, open.offset, sink)?;
            item.clear();
            self.carry = item;
        }
        self.end_item();
        Ok(())
    }

    fn end_item(&mut self) {
        self.expect = if self.in_array { Expect::CommaOrEnd } else { Expect::Nothing };
    }
}

/// Returns the valid UTF-8 at the start of `bytes`. While `is_clean` is set, all bytes are checked
/// at once. After the first invalid byte, only the text up to the next invalid byte is checked, so
/// that input with many of them does not take quadratic time.
fn valid_part<'b>(bytes: &'b [u8], is_clean: &mut bool) -> &'b str {
    if *is_clean && let Ok(text) = simdutf8::basic::from_utf8(bytes) {
        return text;
    }
    *is_clean = false;
    let valid = simdutf8::compat::from_utf8(bytes).map_or_else(|e| e.valid_up_to(), str::len);
    std::str::from_utf8(&bytes[..valid]).unwrap_or_default()
}

fn bad_json(offset: u64, message: &str) -> Problem {
    Problem::new(ErrorCode::BadJson, format!("byte {offset}: {message}"))
}
