//! Determines the format of a body without a content type, as browser beacons send it: one JSON
//! text, or one object per line. The first line decides.

use super::extent::Extent;

/// Stores the beginning of a body until its format is known.
pub(super) struct FirstLine {
    /// Maximum size of an event, in bytes. A longer first line cannot be an event.
    event_bytes_max: usize,
    /// The stored bytes, without leading white space.
    pub held: Vec<u8>,
    /// Number of bytes that were skipped before `held`.
    pub skipped: usize,
    /// Number of stored bytes that were searched for a line end.
    searched: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Unknown,
    Json,
    Lines,
}

impl FirstLine {
    pub fn new(event_bytes_max: usize) -> Self {
        Self { event_bytes_max, held: Vec::new(), skipped: 0, searched: 0 }
    }

    pub fn feed(&mut self, chunk: &[u8]) -> Form {
        let blank = if self.held.is_empty() {
            chunk.iter().take_while(|b| b" \n\t\r".contains(b)).count()
        } else {
            0
        };
        self.skipped += blank;
        self.held.extend_from_slice(&chunk[blank..]);
        match self.held.first() {
            None => return Form::Unknown,
            Some(b'{') => {}
            Some(_) => return Form::Json,
        }
        let Some(end) = memchr::memchr(b'\n', &self.held[self.searched..]) else {
            self.searched = self.held.len();
            return if self.held.len() > self.event_bytes_max { Form::Json } else { Form::Unknown };
        };
        let line = &self.held[..self.searched + end];
        if line.len() > self.event_bytes_max {
            return Form::Json;
        }
        let is_whole =
            Extent::new(b'{').find_end(line).is_some_and(|end| line[end..].trim_ascii().is_empty());
        if is_whole { Form::Lines } else { Form::Json }
    }
}
