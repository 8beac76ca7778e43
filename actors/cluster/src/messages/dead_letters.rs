//! Carries pages of dead letters between nodes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::dead_letters::{DeadLetter, NewLetter, TenantLetters};

use super::{Ask, from_bytes, to_bytes};
use crate::Cluster;
use crate::services::dead_letters::{ANSWER_TIME_MAX, LetterPage, LetterRequest};

/// The first line of an encoded page. The letters follow as they are stored.
#[derive(Serialize, Deserialize)]
struct Head {
    /// Id and length in bytes.
    letters: Vec<(u64, usize)>,
    has_more: bool,
    totals: TenantLetters,
}

impl LetterPage {
    pub(crate) fn encode(self) -> Result<Bytes, String> {
        let records: Vec<Vec<u8>> = self.letters.iter().map(|dead| dead.letter.encode()).collect();
        let letters = self.letters.iter().zip(&records).map(|(dead, it)| (dead.id, it.len()));
        let head =
            Head { letters: letters.collect(), has_more: self.has_more, totals: self.totals };
        let head = to_bytes(head).map_err(|refusal| refusal.detail)?;
        Ok([&head[..], b"\n", &records.concat()].concat().into())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let end = bytes.iter().position(|byte| *byte == b'\n')?;
        let Head { letters, has_more, totals } = from_bytes(&bytes[..end]).ok()?;
        let mut rest = &bytes[end + 1..];
        let letters = letters.into_iter().map(|(id, length)| {
            Some(DeadLetter { id, letter: NewLetter::decode(rest.split_off(..length)?)? })
        });
        Some(Self { letters: letters.collect::<Option<_>>()?, has_more, totals })
    }
}

impl Cluster {
    /// Like [`crate::services::NodeServices::dead_letters`], at another member.
    ///
    /// # Errors
    /// Also if that member is down, or runs a build that does not know the request.
    pub async fn dead_letters_at(
        &self,
        member: u64,
        tenant: Tenant,
        asked: LetterRequest,
    ) -> Result<LetterPage, String> {
        let answer = self.ask(member, Ask::DeadLetters { tenant, asked }, ANSWER_TIME_MAX).await?;
        LetterPage::decode(&answer).ok_or_else(|| "its answer cannot be read".to_owned())
    }
}
