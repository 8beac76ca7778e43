//! Hashes the ids of users and sessions for distinct counts. The hashes are stored in files,
//! backups and exports, so they are keyed with a secret of the tenant: without it nobody can test
//! whether a person is included. The function is SipHash-2-4 (Aumasson, Bernstein: "SipHash: a fast
//! short-input PRF", 2012).

/// Length of a tenant's secret in bytes.
pub const SECRET_BYTES: usize = 16;

/// The hash keys of one tenant. Each kind of identity has its own key, so a user and a session with
/// the same text have different hashes.
#[derive(Clone, Copy)]
pub struct IdentityKeys {
    user: Key,
    anonymous: Key,
    session: Key,
}

/// Shows no keys, because the output may be logged.
impl std::fmt::Debug for IdentityKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IdentityKeys")
    }
}

impl IdentityKeys {
    pub fn new(secret: [u8; SECRET_BYTES]) -> Self {
        let secret = u128::from_le_bytes(secret);
        let secret = Key(secret as u64, (secret >> 64) as u64);
        // These constants are part of the format.
        let of_kind = |kind: u8| Key(secret.hash(&[kind, 0]), secret.hash(&[kind, 1]));
        Self { user: of_kind(1), anonymous: of_kind(2), session: of_kind(3) }
    }

    /// Hash of a `user_id`. Like the other hashes it is never 0, which stands for "none" in
    /// columns.
    #[inline]
    pub fn user(&self, id: &str) -> u64 {
        self.user.hash(id.as_bytes()).max(1)
    }

    /// Hash of an `anonymous_id`.
    #[inline]
    pub fn anonymous(&self, id: &str) -> u64 {
        self.anonymous.hash(id.as_bytes()).max(1)
    }

    /// Hash of a `session_id`.
    #[inline]
    pub fn session(&self, id: &str) -> u64 {
        self.session.hash(id.as_bytes()).max(1)
    }
}

#[derive(Clone, Copy)]
struct Key(u64, u64);

impl Key {
    #[inline]
    fn hash(self, bytes: &[u8]) -> u64 {
        let mut state = [
            self.0 ^ 0x736f_6d65_7073_6575,
            self.1 ^ 0x646f_7261_6e64_6f6d,
            self.0 ^ 0x6c79_6765_6e65_7261,
            self.1 ^ 0x7465_6462_7974_6573,
        ];
        let (words, tail) = bytes.as_chunks::<8>();
        for word in words {
            take(&mut state, u64::from_le_bytes(*word));
        }
        let tail = match bytes.last_chunk::<8>() {
            // Read the remaining bytes as part of the last full word, and shift out those already
            // processed.
            Some(last) => (u64::from_le_bytes(*last) >> 8) >> (56 - 8 * tail.len()),
            None => tail.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte)),
        };
        take(&mut state, (bytes.len() as u64) << 56 | tail);
        state[2] ^= 0xff;
        (0..4).for_each(|_| round(&mut state));
        state[0] ^ state[1] ^ state[2] ^ state[3]
    }
}

#[inline(always)]
fn take(state: &mut [u64; 4], word: u64) {
    state[3] ^= word;
    round(state);
    round(state);
    state[0] ^= word;
}

#[inline(always)]
fn round([a, b, c, d]: &mut [u64; 4]) {
    *a = a.wrapping_add(*b);
    *c = c.wrapping_add(*d);
    *b = b.rotate_left(13) ^ *a;
    *d = d.rotate_left(16) ^ *c;
    *a = a.rotate_left(32).wrapping_add(*d);
    *c = c.wrapping_add(*b);
    *d = d.rotate_left(21) ^ *a;
    *b = b.rotate_left(17) ^ *c;
    *c = c.rotate_left(32);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_the_reference_vectors_and_the_standard_library() {
        // Appendix A of the paper: key 00 to 0f, message 00 to 0e.
        let key = Key(0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908);
        let message: Vec<u8> = (0..=255).collect();
        assert_eq!(key.hash(&message[..15]), 0xa129_ca61_49be_45e5);
        for length in 0..message.len() {
            #[expect(deprecated, reason = "std has SipHash-2-4 under no other name")]
            let mut theirs = std::hash::SipHasher::new_with_keys(key.0, key.1);
            std::hash::Hasher::write(&mut theirs, &message[..length]);
            assert_eq!(
                key.hash(&message[..length]),
                std::hash::Hasher::finish(&theirs),
                "{length} bytes"
            );
        }
    }

    /// These hashes are stored for years and must never change.
    #[test]
    fn hashes_of_identities_are_stable_and_differ_by_kind() {
        let keys = IdentityKeys::new(*b"0123456789abcdef");
        let hashes = [keys.user("ada"), keys.anonymous("ada"), keys.session("ada"), keys.user("")];
        assert_eq!(hashes, GOLDEN);
        assert_ne!(keys.user("ada"), IdentityKeys::new(*b"0123456789abcdeg").user("ada"));
        assert_eq!(format!("{keys:?}"), "IdentityKeys");
    }

    const GOLDEN: [u64; 4] = [
        0xd94b_bf0f_1be0_e470,
        0xd3f2_22fa_5609_f436,
        0x7abc_7747_7e95_fac7,
        0xce43_acd4_3528_4e0c,
    ];
}
