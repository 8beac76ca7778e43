//! Writes Avro files with one type of record. Tables only need numbers, texts and lists, so this
//! small encoder replaces a full Avro library.

use crate::digest;

/// A record that is built field by field.
#[derive(Default)]
pub struct Record(Vec<u8>);

impl Record {
    /// Appends an `int` or `long`, which have the same encoding.
    pub fn number(&mut self, number: i64) -> &mut Self {
        let mut rest = ((number << 1) ^ (number >> 63)) as u64;
        while rest >= 0x80 {
            self.0.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.0.push(rest as u8);
        self
    }

    pub fn boolean(&mut self, is: bool) -> &mut Self {
        self.0.push(is.into());
        self
    }

    /// In a union whose first type is null, selects the second type.
    pub fn some(&mut self) -> &mut Self {
        self.number(1)
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as i64);
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }
}

/// Builds a file of records with this JSON schema.
pub fn file(schema: &str, facts: &[(&str, &str)], records: &[Record]) -> Vec<u8> {
    let mut block = Record::default();
    records.iter().for_each(|record| block.0.extend_from_slice(&record.0));
    // The sync marker separates blocks and must not occur in any of them.
    let mark = digest(&block.0).into_bytes();
    let mark = &mark[..16];
    let mut head = Record(b"Obj\x01".to_vec());
    let facts =
        [("avro.schema", schema), ("avro.codec", "null")].into_iter().chain(facts.iter().copied());
    let facts: Vec<(&str, &str)> = facts.collect();
    head.number(facts.len() as i64);
    for (name, fact) in facts {
        head.text(name).text(fact);
    }
    head.number(0);
    head.0.extend_from_slice(mark);
    if !records.is_empty() {
        head.number(records.len() as i64).bytes(&block.0);
        head.0.extend_from_slice(mark);
    }
    head.0
}
