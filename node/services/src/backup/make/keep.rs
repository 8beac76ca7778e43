//! How many backups a scheduled one leaves. Any node may be on duty, and one that lacks
//! `backup.keep` must not delete what the others have kept.

use crate::config::units::OrAuto;

/// Applies until a node with `backup.keep` has made a scheduled backup.
const DEFAULT: u32 = 28;

/// The number of backups to keep; 0 keeps all. `recorded` is that of the last scheduled backup, and
/// `existing` counts the backups before this one. `None` if nothing explains why there are so many:
/// older builds do not record their number.
pub(in crate::backup) fn scheduled(
    own: OrAuto<u32>,
    recorded: Option<u32>,
    existing: usize,
) -> Option<u32> {
    match own {
        OrAuto::Set(keep) => Some(keep),
        OrAuto::Auto if recorded.is_some() => recorded,
        OrAuto::Auto if existing > DEFAULT as usize => None,
        OrAuto::Auto => Some(DEFAULT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_does_not_apply_where_more_backups_were_kept() {
        assert_eq!(scheduled(OrAuto::Auto, None, 28), Some(28));
        assert_eq!(scheduled(OrAuto::Auto, None, 29), None);
        assert_eq!(scheduled(OrAuto::Auto, Some(365), 100), Some(365));
        assert_eq!(scheduled(OrAuto::Auto, Some(0), 100), Some(0));
        assert_eq!(scheduled(OrAuto::Set(28), Some(365), 100), Some(28));
    }
}
