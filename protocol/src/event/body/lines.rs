//! Splits NDJSON, which has one event per line. An invalid line never affects the others.

use super::{EventSink, Items, empty_body};
use crate::error::Problem;
use crate::event::parse::{guess, parse_event_like};
use crate::event::{RejectCode, Rejection};

pub(super) struct LineSplitter {
    items: Items,
    /// The beginning of an unfinished line, without leading white space.
    carry: Vec<u8>,
    /// Whether the rest of the current line belongs to an item that was too large.
    is_skipping: bool,
}

impl LineSplitter {
    pub fn new(items: Items) -> Self {
        Self { items, carry: Vec::new(), is_skipping: false }
    }

    pub fn feed(&mut self, chunk: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        let mut rest = chunk;
        if self.is_skipping || !self.carry.is_empty() {
            let Some(end) = memchr::memchr(b'\n', rest) else { return self.keep(rest, sink) };
            self.keep(&rest[..end], sink)?;
            self.end_line(sink)?;
            rest = &rest[end + 1..];
        }
        let whole = memchr::memrchr(b'\n', rest).map_or(0, |end| end + 1);
        let (lines, tail) = rest.split_at(whole);
        // Checking all lines at once is cheaper than one by one. If the whole is valid UTF-8, so is
        // each line.
        match simdutf8::basic::from_utf8(lines) {
            Ok(lines) => {
                let mut start = 0;
                for end in memchr::memchr_iter(b'\n', lines.as_bytes()) {
                    self.line(&lines[start..end], sink)?;
                    start = end + 1;
                }
            }
            Err(_) => {
                for line in lines.split(|&b| b == b'\n') {
                    self.line_bytes(line, sink)?;
                }
            }
        }
        self.keep(tail, sink)
    }

    #[cfg(test)]
    pub fn carried_bytes(&self) -> usize {
        self.carry.capacity()
    }

    pub fn finish(mut self, sink: &mut impl EventSink) -> Result<u32, Problem> {
        self.end_line(sink)?;
        if self.items.next == 0 {
            return Err(empty_body());
        }
        Ok(self.items.next)
    }

    /// Stores a part of an unfinished line.
    fn keep(&mut self, part: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        if self.is_skipping {
            return Ok(());
        }
        let part = if self.carry.is_empty() { trim_start(part) } else { part };
        // Allow one extra byte for the CR that may end a line.
        let room = (self.items.limits.event_bytes_max + 2).saturating_sub(self.carry.len());
        self.carry.extend_from_slice(&part[..part.len().min(room)]);
        if self.items.is_too_large(self.carry.len().saturating_sub(1)) {
            let index = self.items.begin()?;
            self.items.reject_too_large(index, &self.carry, sink);
            self.carry = Vec::new();
            self.is_skipping = true;
        }
        Ok(())
    }

    fn end_line(&mut self, sink: &mut impl EventSink) -> Result<(), Problem> {
        if std::mem::take(&mut self.is_skipping) {
            return Ok(());
        }
        let mut line = std::mem::take(&mut self.carry);
        let outcome = self.line_bytes(&line, sink);
        line.clear();
        self.carry = line;
        outcome
    }

    fn line_bytes(&mut self, line: &[u8], sink: &mut impl EventSink) -> Result<(), Problem> {
        // Trim first, so that error offsets refer to the stored bytes.
        let line = trim_start(line);
        match std::str::from_utf8(line) {
            Ok(line) => self.line(line, sink),
            Err(error) => {
                let raw = line.strip_suffix(b"\r").unwrap_or(line);
                let index = self.items.begin()?;
                if self.items.is_too_large(raw.len()) {
                    self.items.reject_too_large(index, raw, sink);
                } else {
                    let what = guess(raw).map(|what| format!("; {what}")).unwrap_or_default();
                    let detail = format!("byte {}: not UTF-8{what}", error.valid_up_to());
                    sink.reject(index, Rejection::new(RejectCode::BadJson, None, detail), raw);
                }
                Ok(())
            }
        }
    }

    #[inline]
    fn line(&mut self, line: &str, sink: &mut impl EventSink) -> Result<(), Problem> {
        let line = if line.as_bytes().first().is_some_and(|b| *b <= b' ') {
            line.trim_start_matches([' ', '\t', '\r'])
        } else {
            line
        };
        let line = line.strip_suffix('\r').unwrap_or(line);
        if line.is_empty() {
            return Ok(());
        }
        let index = self.items.begin()?;
        if self.items.is_too_large(line.len()) {
            self.items.reject_too_large(index, line.as_bytes(), sink);
        } else {
            match parse_event_like(line, self.items.limits.depth, &mut self.items.order) {
                // Borrow the event where it is, because it is large and moving it would copy it.
                Ok(ref event) => sink.event(index, event),
                Err(rejection) => self.items.refuse(index, rejection, line, sink),
            }
        }
        Ok(())
    }
}

fn trim_start(line: &[u8]) -> &[u8] {
    let blank = line.iter().take_while(|b| matches!(b, b' ' | b'\t' | b'\r')).count();
    &line[blank..]
}
