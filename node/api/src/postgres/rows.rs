//! Receives the rows of a result from the SQL process, to be forwarded to the client. That process
//! has already written them in PostgreSQL's wire format, so they are counted here but not decoded.

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use pgwire::messages::data::{FieldDescription, RowDescription};
use tallymesh_protocol::sql::{ALL_ROWS, MORE_ROWS};
use tokio::time::Instant;

use super::refusal::Refusal;
use super::send;
use crate::caller::Caller;
use crate::sql::{Answer, LeaseGuard};

const TYPES: u8 = b't';
const COLUMNS: u8 = b'T';
const ROW: u8 = b'D';
/// Message type of a `COPY` row. The SQL process only uses it for the header line with the column
/// names.
const COPIED_ROW: u8 = b'd';
/// The header of a binary `COPY`, without flags or extensions.
const SIGNATURE: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// The end of a binary `COPY`: a row with -1 columns, followed by `CopyDone`.
const COPY_END: &[u8] = b"d\0\0\0\x06\xff\xffc\0\0\0\x04";
/// Like `COPY_END`, for a `COPY` without rows. It includes the signature.
const EMPTY_COPY: &[u8] = b"d\0\0\0\x19PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0\xff\xffc\0\0\0\x04";
/// The end of a `COPY` in a text format.
const TEXT_END: &[u8] = b"c\0\0\0\x04";
/// Message type and length. The length includes itself.
const HEAD_BYTES: usize = 5;
const TEXT: u32 = 25;

/// Progress of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// More rows may follow.
    NotYet,
    All,
    /// The result was truncated by the row or size limit.
    CutOff,
}

pub struct Rows {
    /// The row description.
    pub columns: Bytes,
    /// Parameter types, if the statement was described.
    pub types: Vec<u32>,
    buffer: BytesMut,
    source: Option<(Incoming, LeaseGuard)>,
    /// Remaining bytes of a row that is partly forwarded.
    open: usize,
    pub end: End,
    /// The bytes to send after the last row if the client used `COPY`.
    pub copy_end: &'static [u8],
    /// When the client last asked for rows.
    pub read_at: Instant,
    /// Who may read the rows. `None` if they say nothing about a tenant.
    pub caller: Option<Caller>,
}

impl Rows {
    /// Waits for the row description.
    ///
    /// # Errors
    /// The SQL process failed.
    pub async fn begin(answer: Answer) -> Result<Self, Refusal> {
        let source = Some((answer.rows.into_body(), answer.held));
        let (buffer, read_at) = (BytesMut::new(), Instant::now());
        let mut rows = Self {
            columns: Bytes::new(),
            types: Vec::new(),
            buffer,
            source,
            open: 0,
            end: End::NotYet,
            copy_end: &[],
            read_at,
            caller: None,
        };
        let mut first = rows.frame().await?;
        if first[0] == TYPES {
            first.advance(HEAD_BYTES + 2);
            rows.types = first.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect();
            first = rows.frame().await?;
        }
        if first[0] != COLUMNS {
            return Err(Refusal::new("XX000", "the SQL process has a different version"));
        }
        rows.columns = first;
        Ok(rows)
    }

    /// Builds a result of text columns in the node.
    pub fn from_text(names: &[&str], rows: &[Vec<&str>]) -> Self {
        let fields = names
            .iter()
            .map(|name| FieldDescription::new((*name).to_owned(), 0, 0, TEXT, -1, -1, 0))
            .collect();
        let (mut columns, mut buffer) = (BytesMut::new(), BytesMut::new());
        send(&RowDescription::new(fields), &mut columns);
        for row in rows {
            let bytes: usize = row.iter().map(|cell| 4 + cell.len()).sum();
            buffer.extend_from_slice(&[ROW]);
            buffer.extend_from_slice(&((4 + 2 + bytes) as u32).to_be_bytes());
            buffer.extend_from_slice(&(row.len() as u16).to_be_bytes());
            for cell in row {
                buffer.extend_from_slice(&(cell.len() as u32).to_be_bytes());
                buffer.extend_from_slice(cell.as_bytes());
            }
        }
        buffer.extend_from_slice(&[ALL_ROWS, 0, 0, 0, 4]);
        let read_at = Instant::now();
        Self {
            columns: columns.freeze(),
            types: Vec::new(),
            buffer,
            source: None,
            open: 0,
            end: End::NotYet,
            copy_end: &[],
            read_at,
            caller: None,
        }
    }

    /// Announces a `COPY` to the client. The rows only need a different message type: the SQL
    /// process has already written text rows as lines, and binary rows have the usual format.
    pub fn begin_copy(&mut self, is_binary: bool, out: &mut BytesMut) {
        self.copy_end = if is_binary { EMPTY_COPY } else { TEXT_END };
        let count = self
            .columns
            .get(HEAD_BYTES..HEAD_BYTES + 2)
            .map_or(0, |count| u16::from_be_bytes([count[0], count[1]]));
        out.extend_from_slice(b"H");
        out.extend_from_slice(&(4 + 1 + 2 + 2 * u32::from(count)).to_be_bytes());
        let format = u8::from(is_binary);
        out.extend_from_slice(&[format]);
        out.extend_from_slice(&count.to_be_bytes());
        for _ in 0..count {
            out.extend_from_slice(&[0, format]);
        }
    }

    /// Compares two row descriptions, ignoring text or binary format.
    pub fn is_same(one: &[u8], other: &[u8]) -> bool {
        fn fields(frame: &[u8]) -> impl Iterator<Item = &[u8]> {
            let mut rest = frame.get(HEAD_BYTES + 2..).unwrap_or_default();
            std::iter::from_fn(move || {
                let end = rest.iter().position(|byte| *byte == 0)?;
                let (field, after) = rest.split_at_checked(end + 19)?;
                rest = after;
                field.get(..end + 17)
            })
        }
        fields(one).eq(fields(other))
    }

    /// Returns the next whole message. Only used for small ones before the rows.
    async fn frame(&mut self) -> Result<Bytes, Refusal> {
        loop {
            if let Some(length) = self.length() {
                let whole = 1 + length;
                if self.buffer.len() >= whole {
                    return Ok(self.buffer.split_to(whole).freeze());
                }
            }
            self.receive().await?;
        }
    }

    fn length(&self) -> Option<usize> {
        let length = self.buffer.get(1..HEAD_BYTES)?;
        Some(u32::from_be_bytes([length[0], length[1], length[2], length[3]]) as usize)
    }

    async fn receive(&mut self) -> Result<(), Refusal> {
        let broken = |why: String| {
            Refusal::new("57P02", format!("the SQL process failed: {why}")).hint("Try again.")
        };
        let Some((body, _)) = &mut self.source else {
            return Err(broken("unexpected end of the result".to_owned()));
        };
        match body.frame().await {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.buffer.extend_from_slice(&data);
                }
                Ok(())
            }
            Some(Err(error)) => Err(broken(error.to_string())),
            None => Err(broken("incomplete result".to_owned())),
        }
    }

    /// Returns the rest of a row that is partly forwarded. Other messages cannot be sent before it.
    ///
    /// # Errors
    /// The SQL process failed.
    pub async fn rest(&mut self) -> Result<Bytes, Refusal> {
        while self.buffer.len() < self.open {
            self.receive().await?;
        }
        Ok(self.buffer.split_to(std::mem::take(&mut self.open)).freeze())
    }

    /// Returns the next chunk with at most `max` rows, and how many rows start in it. Empty at the
    /// end.
    ///
    /// # Errors
    /// The SQL process failed.
    pub async fn next(&mut self, max: usize) -> Result<(Bytes, usize), Refusal> {
        self.read_at = Instant::now();
        loop {
            let (mut at, mut rows) = (0, 0);
            while self.end == End::NotYet {
                if self.open > 0 {
                    let here = self.open.min(self.buffer.len() - at);
                    (self.open, at) = (self.open - here, at + here);
                    if self.open > 0 {
                        break;
                    }
                    continue;
                }
                let Some(head) = self.buffer.get(at..at + HEAD_BYTES) else { break };
                match head[0] {
                    ROW if rows == max => break,
                    ROW => {
                        rows += 1;
                        self.open =
                            1 + u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                        if !self.copy_end.is_empty() {
                            self.buffer[at] = COPIED_ROW;
                        }
                        if self.copy_end == EMPTY_COPY {
                            // Clients expect the signature of binary `COPY` in the same message as
                            // the first row.
                            let row = self.buffer.split_off(at + HEAD_BYTES);
                            self.open += SIGNATURE.len();
                            self.buffer[at + 1..]
                                .copy_from_slice(&((self.open - 1) as u32).to_be_bytes());
                            self.buffer.extend_from_slice(SIGNATURE);
                            self.buffer.extend_from_slice(&row);
                            self.copy_end = COPY_END;
                        }
                    }
                    COPIED_ROW => {
                        self.open =
                            1 + u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                    }
                    ALL_ROWS => self.end = End::All,
                    MORE_ROWS => self.end = End::CutOff,
                    other => {
                        return Err(Refusal::new(
                            "XX000",
                            format!("unknown message type from the SQL process: {other}"),
                        ));
                    }
                }
            }
            if at > 0 || self.end != End::NotYet || max == 0 {
                if self.end != End::NotYet {
                    // Releases the files of the query.
                    self.source = None;
                }
                return Ok((self.buffer.split_to(at).freeze(), rows));
            }
            self.receive().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rows_are_given_in_portions() {
        let mut rows = Rows::from_text(&["name"], &[vec!["a"], vec!["bc"], vec!["d"]]);
        let (first, count) = rows.next(2).await.expect("there");
        assert_eq!((count, rows.end, first.len()), (2, End::NotYet, 12 + 13));
        assert_eq!(rows.next(2).await.map(|(rest, count)| (rest.len(), count)), Ok((12, 1)));
        assert_eq!(rows.end, End::All);
        assert_eq!(rows.next(2).await, Ok((Bytes::new(), 0)));
        let mut rows = Rows::from_text(&["name"], &[vec!["a"], vec!["bc"]]);
        let late = rows.buffer.split_off(15);
        assert_eq!(
            rows.next(9).await.map(|(piece, count)| (piece.len(), count)),
            Ok((12, 1)),
            "the second is not known yet"
        );
        rows.buffer.extend_from_slice(&late);
        assert_eq!(rows.next(1).await.map(|(piece, count)| (piece.len(), count)), Ok((13, 1)));
        let mut rows = Rows::from_text(&["name"], &[vec!["a"], vec!["bc"]]);
        let late = rows.buffer.split_off(18);
        assert_eq!(rows.next(2).await.map(|(piece, count)| (piece.len(), count)), Ok((18, 2)));
        rows.buffer.extend_from_slice(&late);
        assert_eq!(
            (rows.rest().await.map(|rest| rest.len()), rows.rest().await),
            (Ok(7), Ok(Bytes::new()))
        );
        let mut copied = Rows::from_text(&["name"], &[vec!["a"], vec!["b"]]);
        copied.begin_copy(true, &mut BytesMut::new());
        let first = [&b"d\0\0\0\x1e"[..], SIGNATURE, b"\0\x01\0\0\0\x01a"].concat();
        assert_eq!(
            copied.next(9).await,
            Ok((Bytes::from([&first[..], b"d\0\0\0\x0b\0\x01\0\0\0\x01b"].concat()), 2))
        );
        assert_eq!((copied.end, copied.copy_end), (End::All, COPY_END));
        let mut lines = Rows::from_text(&["name"], &[vec!["a"]]);
        lines.buffer =
            BytesMut::from([&b"d\0\0\0\x09name\n"[..], &lines.buffer[..]].concat().as_slice());
        let mut begun = BytesMut::new();
        lines.begin_copy(false, &mut begun);
        assert_eq!(&begun[..], b"H\0\0\0\x09\0\0\x01\0\0");
        assert_eq!(
            lines.next(9).await,
            Ok((Bytes::from_static(b"d\0\0\0\x09name\nd\0\0\0\x0b\0\x01\0\0\0\x01a"), 1)),
            "the names are no row"
        );
        assert_eq!((lines.end, lines.copy_end), (End::All, TEXT_END));
        let (one, other) = (Rows::from_text(&["a", "b"], &[]), Rows::from_text(&["a", "c"], &[]));
        assert!(
            Rows::is_same(&one.columns, &one.columns)
                && !Rows::is_same(&one.columns, &other.columns)
        );
    }
}
