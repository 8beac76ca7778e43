//! Texts in one buffer, each known by its position there: its code.

use std::hash::{BuildHasher, Hasher};

use hashbrown::{DefaultHashBuilder, HashMap, HashTable};

/// Texts of less than 4 GiB together.
#[derive(Default)]
pub(crate) struct TextList {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl TextList {
    pub fn with_capacity(texts: usize, bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), ends: Vec::with_capacity(texts) }
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a text, and returns its code.
    #[inline]
    pub fn push(&mut self, text: &[u8]) -> u32 {
        self.bytes.extend_from_slice(text);
        self.ends.push(self.bytes.len() as u32);
        self.ends.len() as u32 - 1
    }

    #[inline]
    pub fn get(&self, code: u32) -> &[u8] {
        let begin = code.checked_sub(1).map_or(0, |before| self.ends[before as usize]);
        &self.bytes[begin as usize..self.ends[code as usize] as usize]
    }
}

/// A text of up to 15 bytes as two words, little-endian, with its length in the last byte. Most
/// names and values are that short, and can be compared without reading them from their list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ShortText(u64, u64);

impl ShortText {
    /// The first `len` bytes of `word`; `len` is at most 15.
    #[inline]
    pub fn within(word: u128, len: usize) -> Self {
        let word = word & !(u128::MAX << (8 * len)) | (len as u128) << 120;
        Self(word as u64, (word >> 64) as u64)
    }

    /// `None` if the text is too long.
    #[inline]
    pub fn of(text: &[u8]) -> Option<Self> {
        let word = match (text.len(), text.first_chunk(), text.last_chunk()) {
            (16.., ..) => return None,
            // Where the two overlap, they have the same bytes.
            (len, Some(first), Some(last)) => {
                u128::from(u64::from_le_bytes(*first))
                    | u128::from(u64::from_le_bytes(*last)) << (8 * (len - 8))
            }
            _ => text.iter().rfold(0, |word: u64, byte| word << 8 | u64::from(*byte)).into(),
        };
        Some(Self::within(word, text.len()))
    }
}

/// A list in which no text is twice.
#[derive(Default)]
pub(crate) struct Dictionary {
    texts: TextList,
    short: HashMap<ShortText, u32>,
    /// Hashes and codes of longer texts. With the hashes here, it can grow without reading them.
    codes: HashTable<(u32, u32)>,
    hasher: DefaultHashBuilder,
}

impl Dictionary {
    pub fn texts(&self) -> &TextList {
        &self.texts
    }

    /// The code of a text, which is added if it is new.
    #[inline]
    pub fn code_of(&mut self, text: &[u8]) -> u32 {
        match ShortText::of(text) {
            Some(short) => self.code_of_short(short, text),
            None => self.code_of_long(text),
        }
    }

    /// Like [`Self::code_of`], for a caller that has the text in both forms.
    #[inline]
    pub fn code_of_short(&mut self, short: ShortText, text: &[u8]) -> u32 {
        *self.short.entry(short).or_insert_with(|| self.texts.push(text))
    }

    fn code_of_long(&mut self, text: &[u8]) -> u32 {
        // The table uses both the lowest and the highest bits.
        let wide = |hash: u32| u64::from(hash) << 32 | u64::from(hash);
        let mut hasher = self.hasher.build_hasher();
        hasher.write(text);
        let hash = hasher.finish() as u32;
        let is_it = |(known, code): &(u32, u32)| *known == hash && self.texts.get(*code) == text;
        if let Some((_, code)) = self.codes.find(wide(hash), is_it) {
            return *code;
        }
        let code = self.texts.push(text);
        self.codes.insert_unique(wide(hash), (hash, code), |(hash, _)| wide(*hash));
        code
    }
}
