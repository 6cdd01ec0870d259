-- This version excludes release 0.5, which cannot read the rows that later releases write.
-- A coordinator holds no lock between its check of the version and the start of its lease. Without
-- this default, a coordinator of 0.5 that has paused between the two cannot insert its lease.
ALTER TABLE coordinators ALTER COLUMN is_confirmed DROP DEFAULT;
