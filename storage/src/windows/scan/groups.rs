//! Says which keys a scan reads, and to which group of the answer each belongs.

use std::sync::Arc;

use super::NO_GROUP;
use crate::windows::block::totals::{Classes, KeyClass};

/// Up to this many selected keys are searched one by one in each block; more are looked up in a
/// table by key.
const SEARCHED_KEYS_MAX: usize = 32;

/// The keys that a query reads, and their groups.
#[derive(Clone, Default)]
pub struct KeyGroups {
    /// Group by key id. Empty if `few` is used.
    pub(super) dense: Vec<u32>,
    /// Pairs of key and group, sorted by key, if there are few.
    pub(super) few: Vec<(u32, u32)>,
    /// Set if the group depends only on the class of a key, so that cached totals can be read. The
    /// other fields are then empty.
    pub(super) classes: Option<Arc<ClassGroups>>,
}

pub(super) struct ClassGroups {
    pub(super) classes: Classes,
    /// Group by class.
    groups: Vec<u32>,
}

impl ClassGroups {
    #[inline]
    pub(super) fn of(&self, class: u32) -> u32 {
        self.groups.get(class as usize).copied().unwrap_or(NO_GROUP)
    }
}

impl KeyGroups {
    /// Creates the selection from a table that holds the group of each key id. Keys whose group is
    /// `u32::MAX`, and ids past the end of the table, are not selected.
    pub fn dense(groups: Vec<u32>) -> Self {
        let selected = groups.iter().filter(|&&g| g != NO_GROUP).count();
        if selected > SEARCHED_KEYS_MAX {
            return Self { dense: groups, ..Self::default() };
        }
        let few = groups
            .iter()
            .enumerate()
            .filter(|(_, g)| **g != NO_GROUP)
            .map(|(key, &g)| (key as u32, g))
            .collect();
        Self { few, ..Self::default() }
    }

    /// Creates the selection from pairs of key id and group, each key once.
    pub fn pairs(mut pairs: Vec<(u32, u32)>) -> Self {
        if pairs.len() <= SEARCHED_KEYS_MAX {
            pairs.sort_unstable();
            return Self { few: pairs, ..Self::default() };
        }
        let mut dense = vec![NO_GROUP; pairs.iter().map(|p| p.0 as usize + 1).max().unwrap_or(0)];
        pairs.into_iter().for_each(|(key, group)| dense[key as usize] = group);
        Self { dense, ..Self::default() }
    }

    /// Selects all keys of some classes. `metric_of` is the metric of each key, `family_of` the
    /// family of each metric (not needed for [`KeyClass::Metric`]), `groups` the selected classes
    /// with their groups.
    pub fn classes(
        by: KeyClass,
        metric_of: Arc<Vec<u32>>,
        family_of: Vec<u32>,
        groups: &[(u32, u32)],
    ) -> Self {
        let mut by_class =
            vec![NO_GROUP; groups.iter().map(|g| g.0 as usize + 1).max().unwrap_or(0)];
        groups.iter().for_each(|&(class, group)| by_class[class as usize] = group);
        let classes =
            ClassGroups { classes: Classes { by, metric_of, family_of }, groups: by_class };
        Self { classes: Some(Arc::new(classes)), ..Self::default() }
    }

    pub(super) fn is_few(&self) -> bool {
        self.dense.is_empty() && self.classes.is_none()
    }

    #[inline]
    pub(crate) fn get(&self, key: u32) -> u32 {
        if let Some(groups) = &self.classes {
            return groups.classes.of(key).map_or(NO_GROUP, |class| groups.of(class));
        }
        if self.dense.is_empty() {
            return self
                .few
                .binary_search_by_key(&key, |p| p.0)
                .map_or(NO_GROUP, |at| self.few[at].1);
        }
        self.dense.get(key as usize).copied().unwrap_or(NO_GROUP)
    }
}
