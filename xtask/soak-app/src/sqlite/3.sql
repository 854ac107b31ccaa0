-- Rebuilds the table that all writers use, and adds a full-text index.
CREATE TABLE new_notes (
    id INTEGER PRIMARY KEY,
    note TEXT NOT NULL CHECK (note <> ''),
    position INTEGER NOT NULL,
    writer INTEGER NOT NULL REFERENCES writers ON DELETE CASCADE,
    UNIQUE (writer, position)
) STRICT;
INSERT INTO new_notes (writer, position, note) SELECT writer, position, note FROM notes;
DROP TABLE notes;
ALTER TABLE new_notes RENAME TO notes;

CREATE VIRTUAL TABLE search USING fts5 (beginning);
INSERT INTO search (rowid, beginning) SELECT id, substr(note, 1, 20) FROM notes;

CREATE TRIGGER note_added AFTER INSERT ON notes BEGIN
    INSERT INTO search (rowid, beginning) VALUES (new.id, substr(new.note, 1, 20));
END;
CREATE TRIGGER note_removed AFTER DELETE ON notes BEGIN
    DELETE FROM search WHERE rowid = old.id;
END;
