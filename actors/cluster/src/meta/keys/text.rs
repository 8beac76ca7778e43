//! Generates, checks and hashes API keys. A key looks like `tm_i_Xk3…_2Kd81x`. The letter gives its
//! main purpose (`i` ingest, `q` query, `a` admin). Then come 22 random characters (130 bits) and a
//! six-character checksum, which lets scanners for leaked keys recognize a key without contacting a
//! node. With 130 random bits, the digest does not need a slow hash function.

use std::fmt;

use rand::RngExt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};
use tallymesh_protocol::access::{Scope, Scopes};

const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// Lengths of the parts: prefix, random characters, checksum.
const HEAD: usize = 5;
const RANDOM: usize = 22;
const CHECK: usize = 6;
/// Number of leading random characters that serve as the key's public id. The other 14 still have
/// 83 bits.
const ID: usize = 8;

/// A new key. Its text appears only in the response that hands it out.
pub struct NewKey {
    pub text: String,
    pub id: String,
    pub digest: KeyDigest,
}

impl NewKey {
    pub fn make(scopes: Scopes, random: &mut impl RngExt) -> Self {
        let kind = if scopes.has(Scope::Admin) {
            'a'
        } else if scopes.has(Scope::Query) || scopes.has(Scope::Sql) {
            'q'
        } else {
            'i'
        };
        let digits = (0..RANDOM).map(|_| char::from(DIGITS[random.random_range(0..DIGITS.len())]));
        let mut text: String = ['t', 'm', '_', kind, '_'].into_iter().chain(digits).collect();
        let check = check_of(&text);
        text.push('_');
        text.push_str(&check);
        Self { id: text[HEAD..HEAD + ID].to_owned(), digest: KeyDigest::of(&text), text }
    }
}

fn check_of(text: &str) -> String {
    let mut rest = crc32fast::hash(text.as_bytes()) as usize;
    let mut digits = [b'0'; CHECK];
    for digit in digits.iter_mut().rev() {
        *digit = DIGITS[rest % DIGITS.len()];
        rest /= DIGITS.len();
    }
    digits.into_iter().map(char::from).collect()
}

/// The id of a key, if `text` has the form of one.
pub fn id_of(text: &str) -> Option<&str> {
    let is_one =
        text.len() == HEAD + RANDOM + 1 + CHECK && text.starts_with("tm_") && text.is_ascii();
    is_one.then(|| &text[HEAD..HEAD + ID])
}

/// Whether the checksum matches: a truncated or mistyped key has a wrong one.
pub fn is_whole(text: &str) -> bool {
    let checks = || {
        text[HEAD + RANDOM..]
            .strip_prefix('_')
            .is_some_and(|check| check == check_of(&text[..HEAD + RANDOM]))
    };
    id_of(text).is_some() && checks()
}

/// SHA-256 of a whole key, by which nodes recognize it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyDigest([u8; 32]);

impl KeyDigest {
    pub fn of(text: &str) -> Self {
        Self(Sha256::digest(text.as_bytes()).into())
    }
}

impl fmt::Debug for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

/// Formats bytes as lower-case hexadecimal, two digits per byte.
pub fn hex(bytes: &[u8; 32]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The inverse of [`hex`].
pub fn unhex(text: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    if text.len() != 64 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    Some(bytes)
}

impl Serialize for KeyDigest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex(&self.0))
    }
}

impl<'de> Deserialize<'de> for KeyDigest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        unhex(&text)
            .map(Self)
            .ok_or_else(|| serde::de::Error::custom("a digest has 64 hexadecimal digits"))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn key_text_round_trips_and_the_checksum_detects_typos() {
        let random = &mut StdRng::seed_from_u64(7);
        for (scopes, head) in [
            (&[Scope::Ingest][..], "tm_i_"),
            (&[Scope::Ingest, Scope::Query], "tm_q_"),
            (&[Scope::Admin], "tm_a_"),
        ] {
            let NewKey { text, id, digest } = NewKey::make(Scopes::of(scopes), random);
            assert!(text.starts_with(head) && is_whole(&text), "{text}");
            assert_eq!((id_of(&text), digest), (Some(id.as_str()), KeyDigest::of(&text)));
            for (at, _) in text.char_indices() {
                let other = if text[at..].starts_with('x') { "y" } else { "x" };
                let slip = format!("{}{other}{}", &text[..at], &text[at + 1..]);
                assert!(!is_whole(&slip), "{slip}");
            }
            assert!(!is_whole(&text[..text.len() - 1]) && !is_whole(""));
            let json = serde_json::to_string(&digest).expect("JSON");
            assert_eq!(serde_json::from_str::<KeyDigest>(&json).expect("reads"), digest);
        }
        assert!(serde_json::from_str::<KeyDigest>("\"ff\"").is_err());
        assert!(!is_whole(&"é".repeat(17)), "34 bytes of something else");
    }
}
