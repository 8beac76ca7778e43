//! Windows and journey rows are read in place, from mapped files. So damage to such a file reaches
//! answers at once, and an audit that finds some has to stop that.

use crate::StorageError;
use crate::journeys::JourneysSave;
use crate::shard::ShardState;
use crate::windows::KeyUse;

/// What queries of a shard read in place, to be verified without the shard's lock.
pub struct InPlace {
    windows: KeyUse,
    journeys: Option<JourneysSave>,
}

impl ShardState {
    pub fn in_place(&self) -> InPlace {
        let journeys = self.journeys.as_ref().map(|rows| rows.save_plan(self.log_time_ms));
        InPlace { windows: self.windows.key_use(), journeys }
    }
}

impl InPlace {
    /// Reads it all. Queries do without damaged journey rows from then on.
    ///
    /// # Errors
    /// Windows are damaged, so the replica has to stop.
    pub fn verify(&self) -> Result<(), StorageError> {
        self.journeys.iter().for_each(JourneysSave::verify_open_blocks);
        self.windows.verify()
    }
}
