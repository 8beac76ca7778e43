-- Lets the export of events from history files resume after a restart or a change of leader.
ALTER TABLE analytics.tallymesh_events
    ADD COLUMN IF NOT EXISTS gap_end UInt64 COMMENT 'Events from this number up to `next` are there, too',
    ADD COLUMN IF NOT EXISTS next UInt64 COMMENT 'Number of the next new event',
    ADD COLUMN IF NOT EXISTS files_below UInt64 COMMENT 'History files that were written before this log index need not be read';
