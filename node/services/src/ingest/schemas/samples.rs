//! Keeps a few sample events of each name from the last day. Each event of that day has the same
//! chance of being kept. This module does no I/O.

use std::collections::BTreeMap;

use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;

use crate::limits::{SAMPLED_NAMES_MAX, SAMPLES_OF_NAME_MAX};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// UTC milliseconds.
    pub at_ms: i64,
    pub event: Box<str>,
    pub schema_version: Option<Box<str>>,
    /// The event without the identity of its user; see
    /// [`tallymesh_protocol::schema::suggest::outline`].
    pub outline: Box<str>,
}

impl Sample {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.event.len()
            + self.outline.len()
            + self.schema_version.as_ref().map_or(0, |version| version.len())
    }
}

#[derive(Default)]
struct Reservoir {
    samples: Vec<Sample>,
    bytes: usize,
    /// Number of events from which the samples were chosen.
    seen: u64,
}

pub struct Samples {
    names: BTreeMap<(Tenant, Box<str>), Reservoir>,
    bytes: usize,
    bytes_max: usize,
    /// Chooses which samples are replaced. Any sequence without a pattern will do.
    random_state: u64,
}

impl Samples {
    pub fn new(bytes_max: usize) -> Self {
        Self { names: BTreeMap::new(), bytes: 0, bytes_max, random_state: 0 }
    }

    pub fn add(&mut self, tenant: &Tenant, samples: Vec<Sample>) {
        for sample in samples {
            let key = (tenant.clone(), sample.event.clone());
            if self.names.len() >= SAMPLED_NAMES_MAX && !self.names.contains_key(&key) {
                continue;
            }
            let random = self.random();
            let reservoir = self.names.entry(key).or_default();
            let before = reservoir.bytes;
            reservoir.remove_before(sample.at_ms - DAY_MS);
            reservoir.add(sample, random);
            self.bytes = self.bytes - before + reservoir.bytes;
            while self.bytes > self.bytes_max {
                let random = self.random();
                // Evict from the largest reservoir, so that names with few and short events keep
                // their samples.
                let Some(largest) = self.names.values_mut().max_by_key(|reservoir| reservoir.bytes)
                else {
                    break;
                };
                self.bytes -= largest.remove_one(random);
            }
        }
    }

    fn random(&mut self) -> u64 {
        self.random_state = self.random_state.wrapping_add(1);
        splitmix64(self.random_state)
    }

    /// Samples of the last day.
    pub fn of(&self, tenant: &Tenant, event: &str, now_ms: i64) -> Vec<Sample> {
        let reservoir = self.names.get(&(tenant.clone(), event.into()));
        reservoir
            .into_iter()
            .flat_map(|reservoir| &reservoir.samples)
            .filter(|sample| sample.at_ms >= now_ms - DAY_MS)
            .cloned()
            .collect()
    }

    pub fn names(&self, tenant: &Tenant, now_ms: i64) -> Vec<(String, usize)> {
        let of_tenant = self.names.iter().filter(|((of, _), _)| of == tenant);
        let counted = of_tenant.map(|((_, event), reservoir)| {
            (
                event.to_string(),
                reservoir.samples.iter().filter(|sample| sample.at_ms >= now_ms - DAY_MS).count(),
            )
        });
        counted.filter(|(_, samples)| *samples > 0).collect()
    }
}

impl Reservoir {
    /// Adds a sample, possibly in place of another one (Vitter: "Random Sampling with a Reservoir",
    /// algorithm R).
    fn add(&mut self, sample: Sample, random: u64) {
        self.seen += 1;
        if self.samples.len() < SAMPLES_OF_NAME_MAX {
            self.bytes += sample.bytes();
            self.samples.push(sample);
        } else if let Some(old) = self.samples.get_mut(random_below(self.seen, random)) {
            self.bytes = self.bytes - old.bytes() + sample.bytes();
            *old = sample;
        }
    }

    /// Removes a random sample, and returns the number of bytes freed.
    fn remove_one(&mut self, random: u64) -> usize {
        if self.samples.is_empty() {
            return 0;
        }
        let bytes =
            self.samples.swap_remove(random_below(self.samples.len() as u64, random)).bytes();
        self.bytes -= bytes;
        bytes
    }

    fn remove_before(&mut self, ms: i64) {
        let before = self.samples.len();
        self.samples.retain(|sample| sample.at_ms >= ms);
        if self.samples.len() < before {
            self.seen = self.samples.len() as u64;
            self.bytes = self.samples.iter().map(Sample::bytes).sum();
        }
    }
}

/// Maps a random number to the range `0..number`.
fn random_below(number: u64, random: u64) -> usize {
    ((u128::from(random) * u128::from(number)) >> 64) as usize
}

/// The finaliser of SplitMix64.
fn splitmix64(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(event: &str, at_ms: i64, bytes: usize) -> Sample {
        Sample {
            at_ms,
            event: event.into(),
            schema_version: None,
            outline: "x".repeat(bytes).into(),
        }
    }

    #[test]
    fn samples_cover_exactly_the_last_day() {
        let (mut samples, tenant) = (Samples::new(1 << 20), Tenant::default());
        samples.add(&tenant, (0..10_000).map(|at| sample("a", at, 10)).collect());
        let kept = samples.of(&tenant, "a", 10_000);
        assert_eq!(kept.len(), SAMPLES_OF_NAME_MAX);
        let early = kept.iter().filter(|sample| sample.at_ms < 5_000).count();
        assert!((SAMPLES_OF_NAME_MAX / 4..SAMPLES_OF_NAME_MAX * 3 / 4).contains(&early), "{early}");
        samples.add(&tenant, vec![sample("a", 2 * DAY_MS, 10)]);
        assert_eq!(samples.of(&tenant, "a", 2 * DAY_MS).len(), 1);
        assert_eq!(
            (samples.names(&tenant, 2 * DAY_MS), samples.of(&Tenant::new("other"), "a", 0).len()),
            (vec![("a".to_owned(), 1)], 0)
        );
    }

    #[test]
    fn memory_and_names_are_bounded() {
        let (mut samples, tenant) = (Samples::new(100_000), Tenant::default());
        for n in 0..3 * SAMPLED_NAMES_MAX {
            samples.add(&tenant, vec![sample(&format!("e{n}"), n as i64, n % 3_000)]);
        }
        assert!(
            samples.names.len() <= SAMPLED_NAMES_MAX && samples.bytes <= 100_000,
            "{} {}",
            samples.names.len(),
            samples.bytes
        );
        assert_eq!(
            samples.bytes,
            samples
                .names
                .values()
                .flat_map(|reservoir| &reservoir.samples)
                .map(Sample::bytes)
                .sum::<usize>()
        );
    }
}
