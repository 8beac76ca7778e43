//! Reads text on a thread of its own, so that one can wait for a line without blocking for ever on
//! a pipe that has paused.

use std::io::{self, BufRead, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

/// Maximum size of one read, in bytes.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Maximum number of chunks that have been read and not taken.
const CHUNKS_WAITING_MAX: usize = 2;

pub struct ReadAhead {
    /// Closed at the end of the text.
    chunks: Receiver<io::Result<Vec<u8>>>,
    text: Vec<u8>,
    /// Bytes of `text` that have been consumed.
    used: usize,
    /// The error that follows `text`.
    failure: Option<io::Error>,
}

impl ReadAhead {
    pub fn new(mut reader: impl Read + Send + 'static) -> Self {
        let (sender, chunks) = sync_channel(CHUNKS_WAITING_MAX);
        std::thread::spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES_MAX];
            loop {
                let chunk = match reader.read(&mut buffer) {
                    Ok(0) => return,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    read => read.map(|bytes| buffer[..bytes].to_vec()),
                };
                let has_failed = chunk.is_err();
                if sender.send(chunk).is_err() || has_failed {
                    return;
                }
            }
        });
        Self { chunks, text: Vec::new(), used: 0, failure: None }
    }

    /// Whether the next line is not whole yet, and nothing more arrives within `patience`. A very
    /// long line is not waited for, so that it is not held in memory.
    pub fn pauses_for(&mut self, patience: Duration) -> bool {
        while self.failure.is_none()
            && self.rest().len() < CHUNK_BYTES_MAX
            && !self.rest().contains(&b'\n')
        {
            match self.chunks.recv_timeout(patience) {
                Ok(chunk) => self.append(chunk),
                Err(error) => return error == RecvTimeoutError::Timeout,
            }
        }
        false
    }

    fn rest(&self) -> &[u8] {
        &self.text[self.used..]
    }

    fn append(&mut self, chunk: io::Result<Vec<u8>>) {
        self.text.drain(..std::mem::take(&mut self.used));
        match chunk {
            Ok(chunk) => self.text.extend_from_slice(&chunk),
            Err(error) => self.failure = Some(error),
        }
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

impl BufRead for ReadAhead {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.rest().is_empty()
            && let Ok(chunk) = self.chunks.recv()
        {
            self.append(chunk);
        }
        let is_at_end = self.rest().is_empty();
        match self.failure.take_if(|_| is_at_end) {
            Some(error) => Err(error),
            None => Ok(self.rest()),
        }
    }

    fn consume(&mut self, bytes: usize) {
        self.used += bytes;
    }
}
