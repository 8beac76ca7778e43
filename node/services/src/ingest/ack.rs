//! The response to an ingest request.

use serde::Serialize;
use tallymesh_protocol::event::{RejectCode, Rejection};
use tallymesh_protocol::query::token::WriteToken;
use tallymesh_protocol::schema::check::Difference;
use utoipa::ToSchema;

use super::AppendTotals;
use crate::limits::REJECTIONS_SHOWN_MAX;

/// Result of a request. `rejected` means that the request contained events and all of them were
/// rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AckStatus {
    Accepted,
    /// All events of the request were rejected.
    Rejected,
}

/// A rejected event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Refusal {
    /// Zero-based position in the array or among the non-empty lines.
    pub index: u32,
    #[serde(flatten)]
    pub rejection: Rejection,
}

/// An event that was counted after an unreadable value was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Repaired {
    /// Zero-based position in the array or among the non-empty lines.
    pub index: u32,
    /// Which value was dropped, and why.
    pub detail: &'static str,
}

/// An event that was counted although it does not match its schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SchemaWarning {
    /// Zero-based position in the array or among the non-empty lines.
    pub index: u32,
    #[serde(flatten)]
    pub difference: Difference,
}

/// Notices for the client about events that were counted.
#[derive(Debug, Default)]
pub struct Notes {
    pub repaired: Vec<Repaired>,
    pub warnings: Vec<SchemaWarning>,
}

/// Rejected events: their total number, and details of the first few.
#[derive(Debug, Default)]
pub struct Refusals {
    pub shown: Vec<Refusal>,
    pub total: u64,
    pub by_code: Vec<(RejectCode, u64)>,
}

impl Refusals {
    pub fn add(&mut self, refusal: Refusal) {
        self.total += 1;
        match self.by_code.iter_mut().find(|(code, _)| *code == refusal.rejection.code) {
            Some((_, count)) => *count += 1,
            None => self.by_code.push((refusal.rejection.code, 1)),
        }
        if self.shown.len() < REJECTIONS_SHOWN_MAX {
            self.shown.push(refusal);
        }
    }
}

/// Whether the rejected events were stored as dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LettersKept {
    All,
    /// The dead-letter store failed. The valid events are counted nevertheless.
    Lost,
}

/// The response to an ingest request.
#[derive(Debug, Serialize, ToSchema)]
pub struct Ack {
    /// Whether any event was accepted.
    pub status: AckStatus,
    /// Number of events that were counted.
    pub count: u64,
    /// Number of events that were already counted or are repeated within this batch.
    pub duplicates: u64,
    /// Number of events that were sent without an id.
    pub generated_ids: u32,
    /// Number of events without a timestamp. They are counted at their arrival time.
    pub without_time: u32,
    /// Number of newly counted events that are older than the deduplication horizon
    /// (`dedup.horizon`). Any that were sent before may count twice. Omitted if there are none.
    #[serde(skip_serializing_if = "is_zero")]
    #[schema(required = false)]
    pub beyond_horizon: u64,
    /// Number of events that were parsed but not counted: bot traffic, if it is excluded
    /// (`visitors.bots`), and events dropped by `sampling`. Omitted if there are none.
    #[serde(skip_serializing_if = "is_zero_u32")]
    #[schema(required = false)]
    pub left_out: u32,
    /// Number of events that were counted without their user's profile because it was not available
    /// in time. Omitted if there are none.
    #[serde(skip_serializing_if = "is_zero_u32")]
    #[schema(required = false)]
    pub without_profile: u32,
    /// Events that were counted after an unreadable value was dropped (`NaN`, an incomplete
    /// character, a non-numeric `value`), up to the first 1,000. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub repaired: Vec<Repaired>,
    /// Violations of schemas in `warn` mode (`/v1/schemas`), up to the first 1,000. Omitted if
    /// there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<SchemaWarning>,
    /// The rejected events, up to the first 1,000.
    pub rejected: Vec<Refusal>,
    /// Total number of rejected events. Absent if `rejected` lists them all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub rejected_total: Option<u64>,
    /// Omitted unless it is `lost`.
    #[serde(skip_serializing_if = "is_all")]
    #[schema(required = false)]
    pub dead_letters: LettersKept,
    /// Identifies this write. Pass it to a later query to read your own writes.
    pub token: String,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn is_zero_u32(count: &u32) -> bool {
    *count == 0
}

fn is_all(kept: &LettersKept) -> bool {
    *kept == LettersKept::All
}

/// Counts of the accepted events that were special in some way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EventCounts {
    pub events: u32,
    pub generated_ids: u32,
    pub without_time: u32,
    pub beyond_horizon: u32,
    pub left_out: u32,
    pub without_profile: u32,
}

impl Ack {
    pub(super) fn new(
        read: &EventCounts,
        appended: &AppendTotals,
        notes: Notes,
        refusals: Refusals,
        dead_letters: LettersKept,
        token: &WriteToken,
    ) -> Self {
        let shown = refusals.shown.len() as u64;
        Self {
            status: if read.events == 0 && read.left_out == 0 && refusals.total > 0 {
                AckStatus::Rejected
            } else {
                AckStatus::Accepted
            },
            count: appended.counted,
            duplicates: appended.duplicates,
            generated_ids: read.generated_ids,
            without_time: read.without_time,
            // Events that were recognized as duplicates were evidently still remembered, so they
            // are not included.
            beyond_horizon: u64::from(read.beyond_horizon).min(appended.counted),
            left_out: read.left_out,
            without_profile: read.without_profile,
            repaired: notes.repaired,
            warnings: notes.warnings,
            rejected_total: (refusals.total > shown).then_some(refusals.total),
            rejected: refusals.shown,
            dead_letters,
            token: token.encode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> WriteToken {
        WriteToken::new(7, Vec::new())
    }

    fn refusal(index: u32) -> Refusal {
        Refusal {
            index,
            rejection: Rejection::new(
                RejectCode::MissingField,
                Some("event"),
                "`event` is missing",
            ),
        }
    }

    #[test]
    fn acks_serialize_as_documented() {
        let appended = AppendTotals { counted: 2, duplicates: 1, positions: Vec::new() };
        let mut refusals = Refusals::default();
        refusals.add(refusal(3));
        let read =
            EventCounts { events: 3, generated_ids: 1, without_time: 2, ..EventCounts::default() };
        let ack = serde_json::to_value(Ack::new(
            &read,
            &appended,
            Notes::default(),
            refusals,
            LettersKept::All,
            &token(),
        ))
        .expect("JSON");
        assert_eq!(
            ack,
            serde_json::json!({"status": "accepted", "count": 2, "duplicates": 1, "generated_ids": 1, "without_time": 2, "token": token().encode(),
            "rejected": [{
                "index": 3,
                "code": "missing_field",
                "field": "event",
                "detail": "`event` is missing"
            }]})
        );
    }

    #[test]
    fn a_long_list_of_refusals_is_truncated_but_counted() {
        let mut refusals = Refusals::default();
        (0..1_500).for_each(|i| refusals.add(refusal(i)));
        assert_eq!(refusals.by_code, [(RejectCode::MissingField, 1_500)]);
        let ack = Ack::new(
            &EventCounts::default(),
            &AppendTotals::default(),
            Notes::default(),
            refusals,
            LettersKept::Lost,
            &token(),
        );
        assert_eq!(
            (ack.status, ack.rejected.len(), ack.rejected_total),
            (AckStatus::Rejected, REJECTIONS_SHOWN_MAX, Some(1_500))
        );
        assert_eq!(serde_json::to_value(ack).expect("JSON")["dead_letters"], "lost");
    }

    #[test]
    fn uncertain_and_repaired_events_are_only_mentioned_if_there_are_any() {
        let read = EventCounts { events: 9, beyond_horizon: 8, ..EventCounts::default() };
        let notes =
            Notes { repaired: vec![Repaired { index: 4, detail: "odd" }], ..Notes::default() };
        let appended = AppendTotals { counted: 5, duplicates: 4, positions: Vec::new() };
        let ack =
            Ack::new(&read, &appended, notes, Refusals::default(), LettersKept::All, &token());
        let ack = serde_json::to_value(ack).expect("JSON");
        assert_eq!(
            (&ack["beyond_horizon"], &ack["repaired"]),
            (&serde_json::json!(5), &serde_json::json!([{"index": 4, "detail": "odd"}]))
        );
    }

    #[test]
    fn an_empty_batch_is_accepted() {
        let ack = Ack::new(
            &EventCounts::default(),
            &AppendTotals::default(),
            Notes::default(),
            Refusals::default(),
            LettersKept::All,
            &token(),
        );
        assert_eq!(ack.status, AckStatus::Accepted);
    }
}
