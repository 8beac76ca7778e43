//! Reassembles messages from frames.

use std::collections::HashMap;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use crate::limits::{ARRIVING_BYTES_MAX, CHUNK_BYTES_MAX, MESSAGE_BYTES_MAX};
use crate::session::wire::Head;

#[derive(Debug, PartialEq, Eq)]
pub enum Reassembled {
    Incomplete,
    /// The whole message, aligned to 16 bytes so that it can be read in place.
    Complete(Bytes),
    /// The frame belongs to a message that was cancelled or refused.
    Ignored,
    OverLimit,
    Violation(String),
}

#[derive(Default)]
pub struct Reassembler {
    /// Partly received messages, keyed by whether the message is an answer and by its request
    /// number.
    messages: HashMap<(bool, u64), AlignedVec<16>>,
    /// Final sizes of `messages`, as announced by their first frames, in bytes.
    announced: HashMap<(bool, u64), usize>,
    announced_bytes: usize,
}

impl Reassembler {
    pub fn push(&mut self, is_answer: bool, head: &Head, body: &[u8]) -> Reassembled {
        let (key, total, offset) =
            ((is_answer, head.request), head.total as usize, head.offset as usize);
        if total > MESSAGE_BYTES_MAX
            || body.len() > CHUNK_BYTES_MAX
            || offset + body.len() > total
            || (body.is_empty() && total > 0)
        {
            return Reassembled::Violation(format!(
                "{} bytes at {offset} of a message of {total} bytes",
                body.len()
            ));
        }
        if offset == 0 {
            if self.messages.contains_key(&key) {
                return Reassembled::Violation(format!("message {} begins twice", head.request));
            }
            if body.len() < total && self.announced_bytes + total > ARRIVING_BYTES_MAX {
                return Reassembled::OverLimit;
            }
            let mut message = AlignedVec::with_capacity(total);
            message.extend_from_slice(body);
            if message.len() == total {
                return Reassembled::Complete(Bytes::from_owner(message));
            }
            self.messages.insert(key, message);
            self.announced.insert(key, total);
            self.announced_bytes += total;
            return Reassembled::Incomplete;
        }
        let Some(message) = self.messages.get_mut(&key) else { return Reassembled::Ignored };
        if message.len() != offset || self.announced.get(&key) != Some(&total) {
            return Reassembled::Violation(format!(
                "bytes at {offset} of a message of which {} have been received",
                message.len()
            ));
        }
        message.extend_from_slice(body);
        if message.len() < total {
            return Reassembled::Incomplete;
        }
        match self.remove(key) {
            Some(message) => Reassembled::Complete(Bytes::from_owner(message)),
            None => Reassembled::Ignored,
        }
    }

    pub fn forget(&mut self, is_answer: bool, request: u64) {
        self.remove((is_answer, request));
    }

    fn remove(&mut self, key: (bool, u64)) -> Option<AlignedVec<16>> {
        self.announced_bytes -= self.announced.remove(&key).unwrap_or(0);
        self.messages.remove(&key)
    }
}
