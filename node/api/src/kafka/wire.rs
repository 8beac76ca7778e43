//! Primitive types of the Kafka protocol, in big-endian order. Lengths are checked against the
//! available data before anything is allocated: a request of thirty bytes may announce a list of
//! two billion topics.

use bytes::BufMut;

/// The data is truncated, or a length does not match it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is truncated, or a length does not match the data")]
pub struct Malformed;

pub type Read<T> = Result<T, Malformed>;

/// Reads a buffer from start to end.
#[derive(Clone, Debug)]
pub struct Reader<'f> {
    rest: &'f [u8],
    /// Whether the flexible encoding applies, which later versions of each request use. In it, a
    /// length is stored as a varint of the length plus one, and every structure ends with tagged
    /// fields.
    pub is_flexible: bool,
}

macro_rules! numbers {
    ($($name:ident),*) => {$(
        pub fn $name(&mut self) -> Read<$name> {
            let (number, rest) = self.rest.split_first_chunk().ok_or(Malformed)?;
            self.rest = rest;
            Ok($name::from_be_bytes(*number))
        }
    )*};
}

impl<'f> Reader<'f> {
    pub fn new(bytes: &'f [u8]) -> Self {
        Self { rest: bytes, is_flexible: false }
    }

    numbers!(i8, i16, i32, i64, u32);

    pub fn rest(&self) -> &'f [u8] {
        self.rest
    }

    pub fn slice(&mut self, count: usize) -> Read<&'f [u8]> {
        let (slice, rest) = self.rest.split_at_checked(count).ok_or(Malformed)?;
        self.rest = rest;
        Ok(slice)
    }

    /// Reads an unsigned varint: seven bits per byte, lowest bits first.
    fn uvarint(&mut self) -> Read<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let (&byte, rest) = self.rest.split_first().ok_or(Malformed)?;
            self.rest = rest;
            number |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Malformed)
    }

    /// A varint with the sign in the lowest bit (zigzag), as in records.
    pub fn varint(&mut self) -> Read<i64> {
        let number = self.uvarint()?;
        Ok((number >> 1) as i64 ^ -((number & 1) as i64))
    }

    /// Reads bytes with a varint length. Returns `None` for -1.
    pub fn short_bytes(&mut self) -> Read<Option<&'f [u8]>> {
        match self.varint()? {
            -1 => Ok(None),
            length => self.slice(usize::try_from(length).map_err(|_| Malformed)?).map(Some),
        }
    }

    fn length(&mut self, plain: impl FnOnce(&mut Self) -> Read<i32>) -> Read<Option<usize>> {
        let length = if self.is_flexible {
            i64::try_from(self.uvarint()?).map_err(|_| Malformed)? - 1
        } else {
            i64::from(plain(self)?)
        };
        match length {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(|_| Malformed),
        }
    }

    pub fn string(&mut self) -> Read<Option<&'f str>> {
        let Some(length) = self.length(|this| this.i16().map(i32::from))? else { return Ok(None) };
        std::str::from_utf8(self.slice(length)?).map(Some).map_err(|_| Malformed)
    }

    pub fn bytes(&mut self) -> Read<Option<&'f [u8]>> {
        self.length(Self::i32)?.map(|length| self.slice(length)).transpose()
    }

    /// Reads the length of a list, up to `max`. Returns `None` for null.
    pub fn count(&mut self, max: usize) -> Read<Option<usize>> {
        self.length(Self::i32)?
            .map(|count| if count <= max { Ok(count) } else { Err(Malformed) })
            .transpose()
    }

    /// Skips the tagged fields at the end of a structure.
    pub fn tags(&mut self) -> Read<()> {
        if self.is_flexible {
            for _ in 0..self.uvarint()? {
                self.uvarint()?;
                let length = self.uvarint()?;
                self.slice(usize::try_from(length).map_err(|_| Malformed)?)?;
            }
        }
        Ok(())
    }
}

/// Writes a response.
#[derive(Debug)]
pub struct Writer {
    out: Vec<u8>,
    is_flexible: bool,
}

impl Writer {
    /// Starts a response. `correlation` is the id of the request.
    pub fn new(correlation: i32, is_flexible: bool) -> Self {
        let mut out = Vec::with_capacity(128);
        // The length, which `finish` fills in.
        out.put_i32(0);
        out.put_i32(correlation);
        Self { out, is_flexible }
    }

    pub fn i8(&mut self, number: i8) -> &mut Self {
        self.out.put_i8(number);
        self
    }

    pub fn i16(&mut self, number: i16) -> &mut Self {
        self.out.put_i16(number);
        self
    }

    pub fn i32(&mut self, number: i32) -> &mut Self {
        self.out.put_i32(number);
        self
    }

    pub fn i64(&mut self, number: i64) -> &mut Self {
        self.out.put_i64(number);
        self
    }

    fn uvarint(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.out.put_u8(number as u8 | 0x80);
            number >>= 7;
        }
        self.out.put_u8(number as u8);
    }

    pub fn string(&mut self, text: Option<&str>) -> &mut Self {
        // Truncate to the protocol's limit. Only messages that quote user input can exceed it.
        let text = text.map(|text| &text[..text.floor_char_boundary(i16::MAX as usize)]);
        match text {
            None if self.is_flexible => self.uvarint(0),
            None => self.out.put_i16(-1),
            Some(text) if self.is_flexible => self.uvarint(text.len() + 1),
            Some(text) => self.out.put_i16(text.len() as i16),
        }
        self.out.extend_from_slice(text.unwrap_or_default().as_bytes());
        self
    }

    /// Writes the length of a list.
    pub fn count(&mut self, count: usize) -> &mut Self {
        if self.is_flexible {
            self.uvarint(count + 1);
        } else {
            self.out.put_i32(count as i32);
        }
        self
    }

    /// Ends a structure, without tagged fields.
    pub fn tags(&mut self) -> &mut Self {
        if self.is_flexible {
            self.out.put_u8(0);
        }
        self
    }

    pub fn finish(mut self) -> Vec<u8> {
        let length = (self.out.len() - 4) as i32;
        self.out[..4].copy_from_slice(&length.to_be_bytes());
        self.out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_in_both_forms() {
        for is_flexible in [false, true] {
            let mut writer = Writer::new(7, is_flexible);
            let long = "é".repeat(200);
            writer.string(Some(&long)).string(None).string(Some("")).count(3).i64(-5).tags();
            let written = writer.finish();
            let mut reader = Reader { rest: &written, is_flexible };
            assert_eq!((reader.i32(), reader.i32()), (Ok(written.len() as i32 - 4), Ok(7)));
            assert_eq!(
                (reader.string(), reader.string(), reader.string()),
                (Ok(Some(&*long)), Ok(None), Ok(Some("")))
            );
            assert_eq!(
                (reader.count(3), reader.i64(), reader.tags(), reader.rest()),
                (Ok(Some(3)), Ok(-5), Ok(()), &[][..])
            );
        }
    }

    #[test]
    fn a_claim_costs_nothing() {
        let claims = [0x7F, 0xFF, 0xFF, 0xFF, 1];
        for is_flexible in [false, true] {
            let reader = || Reader { rest: &claims, is_flexible };
            assert_eq!(
                (reader().bytes(), reader().count(100), reader().tags().is_err()),
                (Err(Malformed), Err(Malformed), is_flexible)
            );
        }
        assert_eq!(Reader::new(&[0xFF; 20]).varint(), Err(Malformed), "a number without an end");
        assert_eq!(Reader::new(&[0x80, 0x80]).varint(), Err(Malformed));
        assert_eq!(
            [&[0][..], &[1], &[2], &[0xD8, 0x04]].map(|bytes| Reader::new(bytes).varint()),
            [0, -1, 1, 300].map(Ok)
        );
    }
}
