-- Uses the function that the release before has brought, and removes what is no longer needed.
CREATE INDEX notes_by_checksum ON notes (checksum(note));

ALTER TABLE writers DROP COLUMN token;
ALTER TABLE audit RENAME COLUMN writer TO author;
