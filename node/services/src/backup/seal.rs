//! Encrypts backups. Each object is encrypted with AES-256-GCM under a key that is derived from the
//! backup key and the object's name, so objects cannot be exchanged for one another. The names of
//! pieces (the parts into which files are split) are derived from the key as well. So they reveal
//! nothing about the content, and unencrypted objects are never mistaken for parts of an encrypted
//! backup.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use bytes::Bytes;
use tallymesh_lake::digest;

use crate::config::backup::read_key;

/// Start of an encrypted object. The nonce, the ciphertext and the tag follow.
const MAGIC: &[u8] = b"TMBK\x01";
/// Suffix of the names of encrypted pieces.
const ENDING: &str = "-sealed";

/// A backup key. Cheap to clone.
#[derive(Clone)]
pub struct Seal(Arc<hmac::Key>);

/// Whether a piece is encrypted, by its name.
pub fn is_sealed(piece: &str) -> bool {
    piece.ends_with(ENDING)
}

/// Whether the content of an object is encrypted.
pub fn is_encrypted(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

impl Seal {
    /// Reads the key from a file. `None` if the path is empty.
    ///
    /// # Errors
    /// The file cannot be read, or the key is too weak. The text is for operators.
    pub fn read(path: &str) -> Result<Option<Self>, String> {
        Ok(read_key(path)?.map(|key| Self::new(&key)))
    }

    fn new(key: &str) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()).into())
    }

    fn derive(&self, what: &str, of: &str) -> hmac::Tag {
        hmac::sign(&self.0, format!("{what}:{of}").as_bytes())
    }

    /// Name of a piece with this content.
    pub fn name_of(&self, bytes: &[u8]) -> String {
        let digits: String = self
            .derive("name", &digest(bytes))
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        digits + ENDING
    }

    fn key_of(&self, name: &str) -> Result<RandomizedNonceKey, Unspecified> {
        RandomizedNonceKey::new(&AES_256_GCM, self.derive("key", name).as_ref())
    }

    /// Encrypts the object called `name`.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn encrypt(&self, name: &str, bytes: &[u8]) -> Result<Bytes, String> {
        let body_at = MAGIC.len() + NONCE_LEN;
        let mut out = Vec::with_capacity(body_at + bytes.len() + AES_256_GCM.tag_len());
        out.extend_from_slice(MAGIC);
        out.resize(body_at, 0);
        out.extend_from_slice(bytes);
        let sealed = self
            .key_of(name)
            .and_then(|key| key.seal_in_place_separate_tag(Aad::empty(), &mut out[body_at..]));
        let (nonce, tag) = sealed.map_err(|_| format!("{name} cannot be encrypted"))?;
        out[MAGIC.len()..body_at].copy_from_slice(nonce.as_ref());
        out.extend_from_slice(tag.as_ref());
        Ok(out.into())
    }

    /// Decrypts the object called `name`.
    ///
    /// # Errors
    /// The object was encrypted with another key, or is damaged.
    pub fn decrypt(&self, name: &str, bytes: &[u8]) -> Result<Bytes, String> {
        let refused = || {
            format!("{name} cannot be decrypted: it was encrypted with another key, or is damaged")
        };
        let (nonce, body) = bytes
            .strip_prefix(MAGIC)
            .and_then(|rest| rest.split_at_checked(NONCE_LEN))
            .ok_or_else(refused)?;
        let (nonce, mut body) =
            (Nonce::try_assume_unique_for_key(nonce).map_err(|_| refused())?, body.to_vec());
        let decrypted = self.key_of(name).and_then(|key| {
            key.open_in_place(nonce, Aad::empty(), &mut body).map(|plain| plain.len())
        });
        body.truncate(decrypted.map_err(|_| refused())?);
        Ok(body.into())
    }
}

/// Returns the error message for an encrypted object when no key was given.
pub fn needs_key(name: &str) -> String {
    format!(
        "{name} is encrypted: name the file with its key (--key-file, or `backup.key_file` of a \
         node)"
    )
}

/// Decrypts an object if it is encrypted.
///
/// # Errors
/// The object is encrypted, and the key is missing or wrong.
pub fn decrypted(seal: Option<&Seal>, name: &str, bytes: Bytes) -> Result<Bytes, String> {
    match seal {
        _ if !is_encrypted(&bytes) => Ok(bytes),
        Some(seal) => seal.decrypt(name, &bytes),
        None => Err(needs_key(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decrypting_requires_the_same_key_and_name() {
        let (seal, other) = (Seal::new("one"), Seal::new("other"));
        let text = b"who did what";
        let closed = seal.encrypt("a", text).expect("closes");
        assert!(
            closed.windows(4).all(|part| part != &text[..4])
                && closed != seal.encrypt("a", text).expect("closes")
        );
        assert_eq!(seal.decrypt("a", &closed).as_deref(), Ok(&text[..]));
        for (seal, name) in [(&seal, "b"), (&other, "a")] {
            assert!(seal.decrypt(name, &closed).is_err_and(|why| why.contains("another key")));
        }
        for at in 0..closed.len() {
            let mut damaged = closed.to_vec();
            damaged[at] ^= 1;
            assert!(seal.decrypt("a", &damaged).is_err(), "byte {at}");
            assert!(seal.decrypt("a", &closed[..at]).is_err(), "cut at {at}");
        }
        assert!(
            is_sealed(&seal.name_of(text))
                && seal.name_of(text) != other.name_of(text)
                && !is_sealed(&digest(text))
        );
        assert!(decrypted(None, "a", closed).is_err_and(|why| why.contains("--key-file")));
        assert_eq!(decrypted(None, "a", Bytes::from_static(b"{}")).as_deref(), Ok(&b"{}"[..]));
    }

    #[test]
    fn weak_keys_are_refused_and_not_shown_in_the_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("key");
        for (text, is_good) in [
            ("geheim".to_owned(), false),
            ("ab ".repeat(20), false),
            ("5f".repeat(32) + "\n", true),
        ] {
            std::fs::write(&path, &text).expect("writes");
            let read = Seal::read(&path.display().to_string());
            assert_eq!(read.as_ref().is_ok_and(Option::is_some), is_good, "{text}");
            assert!(
                read.err()
                    .is_none_or(|why| why.contains("openssl rand") && !why.contains("geheim"))
            );
        }
        assert!(
            Seal::read("").is_ok_and(|none| none.is_none())
                && Seal::read("/nowhere/at/all").is_err()
        );
    }
}
