//! Texts in one buffer, each known by its position there: its code.

use std::hash::{BuildHasher, Hasher};

use hashbrown::{DefaultHashBuilder, HashTable};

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

/// A list in which no text is twice.
#[derive(Default)]
pub(crate) struct Dictionary {
    texts: TextList,
    /// Hashes and codes. With the hashes here, the table can grow without reading the texts.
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
