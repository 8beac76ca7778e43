//! The body of an answer message. For each shard it contains either the groups and cells as
//! columns, or a problem in the JSON format that clients receive.

use std::borrow::Cow;

use rkyv::{Archive, Serialize};

use super::cells::WireCells;
use super::groups::WireGroups;
use super::{ShardResult, WireError, at_most};
use crate::hash::ShardId;
use crate::limits::{ANSWER_EVENTS_MAX, SHARDS_MAX};
use crate::query::answer::{OtherEvents, PartialAnswer, StepCounts, Tiers};
use crate::query::gap::{GAPS_MAX, Gap};

#[derive(Archive, Serialize)]
pub(super) struct WireAnswers {
    shards: Vec<WireShard>,
}

/// Answers of which some have gaps.
#[derive(Archive, Serialize)]
pub(super) struct WireGapAnswers {
    answers: WireAnswers,
    /// JSON: a list of gaps for each shard, in the order of the answers.
    gaps: Vec<u8>,
}

/// Answers of which some were read from history files.
#[derive(Archive, Serialize)]
pub(super) struct WireTierAnswers {
    answers: WireGapAnswers,
    /// Hot, warm and cold for each shard, in the order of the answers.
    tiers: Vec<[bool; 3]>,
}

#[derive(Archive, Serialize)]
struct WireShard {
    shard: u16,
    outcome: WireResult,
}

/// The archived form of a [`ShardResult`], whose groups and cells become columns, and whose problem
/// becomes JSON.
#[derive(Archive, Serialize)]
enum WireResult {
    Answer(Box<WireAnswer>),
    Problem(Vec<u8>),
}

#[derive(Archive, Serialize)]
struct WireAnswer {
    groups: WireGroups,
    cells: WireCells,
    metric_known: bool,
    watermark_ms: i64,
    applied_index: u64,
    other_counted: u64,
    other_unjudged: u64,
    names_beyond: bool,
    is_cut: bool,
}

/// Size of a shard's answer without its columns.
const BYTES_PER_SHARD: usize = 384;

impl WireAnswers {
    pub(super) fn of(answers: &[(ShardId, ShardResult)]) -> Result<Self, WireError> {
        let outcome = |result: &ShardResult| match result {
            Ok(answer) => Ok(WireResult::Answer(Box::new(WireAnswer::of(answer)?))),
            Err(problem) => {
                Ok(WireResult::Problem(serde_json::to_vec(problem).unwrap_or_default()))
            }
        };
        let shard = |(shard, result): &(ShardId, ShardResult)| {
            Ok(WireShard { shard: shard.0, outcome: outcome(result)? })
        };
        Ok(Self { shards: answers.iter().map(shard).collect::<Result<_, _>>()? })
    }

    pub(super) fn bytes_estimate(&self) -> usize {
        let columns = |shard: &WireShard| match &shard.outcome {
            WireResult::Answer(answer) => answer.groups.bytes() + answer.cells.bytes(),
            WireResult::Problem(json) => json.len(),
        };
        self.shards.iter().map(|shard| BYTES_PER_SHARD + columns(shard)).sum()
    }
}

impl WireGapAnswers {
    pub(super) fn of(
        answers: WireAnswers,
        results: &[(ShardId, ShardResult)],
    ) -> Result<Self, WireError> {
        let mut lists: Vec<&[Gap]> = Vec::with_capacity(results.len());
        for (_, result) in results {
            let gaps = result.as_ref().map(|answer| answer.gaps.as_slice()).unwrap_or_default();
            at_most("gaps", gaps.len(), GAPS_MAX)?;
            lists.push(gaps);
        }
        Ok(Self { answers, gaps: serde_json::to_vec(&lists).unwrap_or_default() })
    }

    pub(super) fn bytes_estimate(&self) -> usize {
        self.answers.bytes_estimate() + self.gaps.len()
    }
}

impl ArchivedWireGapAnswers {
    pub(super) fn read(&self) -> Result<Vec<(ShardId, ShardResult)>, WireError> {
        let mut answers = self.answers.read()?;
        let lists = serde_json::from_slice::<Vec<Vec<Gap>>>(&self.gaps)
            .ok()
            .filter(|lists| lists.len() == answers.len())
            .ok_or(WireError::Damaged("the gaps do not read"))?;
        for ((_, result), gaps) in answers.iter_mut().zip(lists) {
            at_most("gaps", gaps.len(), GAPS_MAX)?;
            if let Ok(answer) = result {
                answer.gaps = gaps;
            }
        }
        Ok(answers)
    }
}

impl WireTierAnswers {
    pub(super) fn of(
        answers: WireAnswers,
        results: &[(ShardId, ShardResult)],
    ) -> Result<Self, WireError> {
        let tiers = results.iter().map(|(_, result)| {
            let tiers = result.as_ref().map(|answer| answer.tiers).unwrap_or_default();
            [tiers.hot, tiers.warm, tiers.cold]
        });
        Ok(Self { answers: WireGapAnswers::of(answers, results)?, tiers: tiers.collect() })
    }

    pub(super) fn bytes_estimate(&self) -> usize {
        self.answers.bytes_estimate() + size_of_val(self.tiers.as_slice())
    }
}

impl ArchivedWireTierAnswers {
    pub(super) fn read(&self) -> Result<Vec<(ShardId, ShardResult)>, WireError> {
        let mut answers = self.answers.read()?;
        if self.tiers.len() != answers.len() {
            return Err(WireError::Damaged("the tiers do not fit the answers"));
        }
        for ((_, result), &[hot, warm, cold]) in answers.iter_mut().zip(self.tiers.iter()) {
            if let Ok(answer) = result
                && (warm || cold)
            {
                answer.tiers = Tiers { hot, warm, cold };
            }
        }
        Ok(answers)
    }
}

impl WireAnswer {
    fn of(answer: &PartialAnswer) -> Result<Self, WireError> {
        let cells = match answer.counts.counts.as_slice() {
            [] => Cow::Borrowed(&answer.cells),
            _ => Cow::Owned(answer.cells.iter().cloned().chain(answer.counts.cells()).collect()),
        };
        let OtherEvents { counted, unjudged, names_beyond } = answer.other;
        Ok(Self {
            groups: WireGroups::of(&answer.groups)?,
            cells: WireCells::of(&cells)?,
            metric_known: answer.metric_known,
            watermark_ms: answer.watermark_ms,
            applied_index: answer.applied_index,
            other_counted: counted,
            other_unjudged: unjudged,
            names_beyond,
            is_cut: answer.is_cut,
        })
    }
}

impl ArchivedWireAnswers {
    pub(super) fn read(&self) -> Result<Vec<(ShardId, ShardResult)>, WireError> {
        let mut is_there = [false; SHARDS_MAX];
        let mut answers = Vec::with_capacity(self.shards.len());
        for ArchivedWireShard { shard, outcome } in self.shards.iter() {
            let shard = shard.to_native();
            match is_there.get_mut(usize::from(shard)) {
                Some(there) if !*there => *there = true,
                _ => return Err(WireError::Damaged("a shard is there twice or cannot be")),
            }
            let result = match outcome {
                ArchivedWireResult::Answer(answer) => Ok(answer.read()?),
                ArchivedWireResult::Problem(json) => Err(serde_json::from_slice(json)
                    .map_err(|_| WireError::Damaged("a problem does not read"))?),
            };
            answers.push((ShardId(shard), result));
        }
        Ok(answers)
    }
}

impl ArchivedWireAnswer {
    fn read(&self) -> Result<PartialAnswer, WireError> {
        let (counted, unjudged) = (self.other_counted.to_native(), self.other_unjudged.to_native());
        if counted.max(unjudged) > ANSWER_EVENTS_MAX {
            return Err(WireError::Damaged("more events than there can be"));
        }
        Ok(PartialAnswer {
            cells: self.cells.read(self.groups.len())?,
            counts: StepCounts::default(),
            groups: self.groups.read()?,
            metric_known: self.metric_known,
            watermark_ms: self.watermark_ms.to_native(),
            applied_index: self.applied_index.to_native(),
            other: OtherEvents { counted, unjudged, names_beyond: self.names_beyond },
            is_cut: self.is_cut,
            gaps: Vec::new(),
            tiers: Tiers::default(),
        })
    }
}
